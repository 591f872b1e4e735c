"""Estimates the drift of the replicas (the consensus distance), from a 1 KB sketch of each worker's weights.

A *sketch* of the weights is a few sums with random signs, which are the same on all workers. The distance between two
sketches estimates the distance between the weights (Charikar et al., 2002). The sketches travel with the checksums of
replica_checks.py.
"""

from collections.abc import Sequence

import numpy as np
import torch

from relaxc.comm.collectives import in_parts, part_elements
from relaxc.model.parameters import flat_view

SUMS = 251
"""The number of sums, which gives an error of about 5 %. It is prime, so that a sum doesn't follow a column."""


def make_sketch(weights: Sequence[torch.Tensor], seed: int) -> torch.Tensor:
    """Return f32[SUMS + 1] in CPU memory: the sums of the weights, and then their norm.

    The concatenated weights are cut into rows of SUMS elements, and the rows are added up with the signs of `seed`.
    The number of operators does not depend on the number of tensors, and the CPU waits once for the device.
    """
    device = weights[0].device
    rows_of_part = part_elements(weights) // SUMS
    count = -(-sum(weight.numel() for weight in weights) // SUMS)
    signs = torch.from_numpy(np.random.default_rng(seed).choice(np.array([-1, 1], np.float32), (count, 1)))
    signs = signs.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else signs.to(device)
    by_dtype = sorted(weights, key=lambda weight: str(weight.dtype))  # a GPU concatenates mixed dtypes one by one
    sums = torch.zeros(SUMS, dtype=torch.float32, device=device)
    norms = [sums.new_zeros(())]  # a shard may have no elements
    parts = in_parts(map(flat_view, by_dtype), rows_of_part * SUMS)
    for part, signs_of_part in zip(parts, torch.split(signs, rows_of_part), strict=False):
        slices = [flat for _, flat in part]
        if missing := -sum(map(len, slices)) % SUMS:
            slices.append(slices[-1].new_zeros(missing))
        rows = torch.cat(slices).float().view(-1, SUMS)
        norms.append(rows.norm())
        sums += rows.mul_(signs_of_part).sum(0)
    return torch.cat([sums, torch.stack(norms).norm().view(1)]).cpu()


def relative_drift(sketches: torch.Tensor) -> float:
    """Return the root mean square distance of the replicas from their average, relative to their norm.

    `sketches` has a row for each replica. The weights of a run that has diverged give NaN.
    """
    sums, norms = torch.split(sketches.double(), [SUMS, 1], 1)
    return float((sums.var(0, correction=0).sum() / norms.square().mean()).sqrt())
