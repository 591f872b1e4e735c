"""The batched `orthonormal` on difficult factors. On a card, this tests the rounding of cuBLAS and cuSOLVER."""

import gpu
from difficult_factors import check_orthonormal, difficult_factors
from pool import Pool

from relaxc.plan.matrix_functions import apply, full_precision

SHAPES = [(96, 9), (9, 96)] if gpu.IS_MOCK else [(96, 9), (77, 768), (50257, 77), (4096, 410), (128256, 64)]


def orthonormalize(rank: int, _workers: int) -> None:
    device = gpu.use_device(rank)
    for rows, columns in SHAPES:
        factors = difficult_factors(rows, columns)
        with full_precision(device):
            check_orthonormal(factors, lambda batch: apply("orthonormal", batch.to(device), batch.shape[2]).cpu())


def test_no_difficult_factor_breaks_down(pool: Pool) -> None:
    pool.run(orthonormalize, 1)
