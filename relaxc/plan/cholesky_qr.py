"""Orthonormalizes a batch of thin matrices by shifted Cholesky QR (Fukaya et al. 2020), as cuSOLVER has no batched QR.

A pass factors the Gram matrix AᵀA + sI into RᵀR, and replaces A by AR⁻¹. The shift s keeps the Gram matrix positive
definite if A is rank-deficient. In f32, each pass divides the condition number by a few hundred.
"""

import torch
from torch import Tensor

from relaxc.plan.schedule.matrix_batches import CHOLESKY_PASSES

SHIFTS, SHIFT_BASE = 3, 32
"""The shifts are 32, 32² and 32³ times eps times the Gram matrix's norm. Many rows may need one of the larger ones."""
TOLERANCE = 1e-2
"""A larger error in a column counts as a breakdown. The usual error is below 1e-4."""


def cholesky_qr(a: Tensor) -> Tensor:
    """Return Q for each matrix of a batch. The columns of `a` must have unit norm, and are overwritten.

    A column that depends on earlier columns may get a norm below 1. If the factorization of a matrix breaks down, all
    its elements are NaN. Another method can't take over then, since the CPU would have to wait for the GPU.
    """
    multiples = torch.logspace(1, SHIFTS, SHIFTS, SHIFT_BASE, dtype=a.dtype, device=a.device)
    shifts = multiples.view(-1, 1, 1, 1) * torch.eye(a.shape[2], dtype=a.dtype, device=a.device)
    q = a
    for _ in range(CHOLESKY_PASSES):
        q = torch.linalg.solve_triangular(_cholesky(q.mT @ q, shifts).mT, q, upper=True, left=False)
    missed = torch.linalg.vector_norm(a.baddbmm_(q, q.mT @ a, alpha=-1), dim=1, keepdim=True)
    excess = torch.linalg.vector_norm(q, dim=1, keepdim=True) - 1
    return torch.where(torch.maximum(missed, excess).amax(2, keepdim=True) <= TOLERANCE, q, torch.nan)


def _cholesky(gram: Tensor, shifts: Tensor) -> Tensor:
    """Factor each matrix with all shifts at once, and return its factor for the smallest shift that succeeds."""
    norms = torch.linalg.vector_norm(gram, 1, dim=2, keepdim=True).amax(1, keepdim=True)
    factors, failures = torch.linalg.cholesky_ex(torch.addcmul(gram, shifts, norms, value=torch.finfo(gram.dtype).eps))
    return torch.gather(factors, 0, failures.argmin(0).view(1, -1, 1, 1).expand(1, *gram.shape))[0]
