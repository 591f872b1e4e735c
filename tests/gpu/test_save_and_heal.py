"""Checkpoints, checksums and the guard against values that aren't finite, for a model on a GPU."""

import math
from pathlib import Path

import gpu
import loops
import pytest
import torch
from families import Training, join
from log_lines import warned
from pool import Pool
from ports import free_port


def life(
    number: int, workers: int, family: str, folder: Path, port: int, offload: bool
) -> tuple[int, int, list[float]]:
    """Resume, and train with a NaN batch and a save. Return the rank, the first iteration and the weights."""
    device = str(gpu.use_device(number))
    membership = join(number, workers, port) if port else None
    file = folder / f"{number}.pt"
    training = Training(family, membership, device=device, checkpoint=file, check_every=4, offload=offload)
    first = training.relaxed.iterations
    with warned() as lines:
        while (t := training.relaxed.iterations) < 9:
            training.step(t, math.nan if port and (training.rank, t) == (0, 6) else 1.0)
            if training.relaxed.every(5):
                training.save(file)
    assert any("isn't finite" in line for line in lines) == bool(port and training.rank == 0)
    training.relaxed.detach()
    return training.rank, first, torch.cat([w.flatten() for w in loops.weights(training.model)]).tolist()


@pytest.mark.parametrize(
    ("family", "has_membership", "offload"),
    [("exact", True, False), ("delayed", False, False), ("streaming", False, True)],
)
def test_a_resumed_run_has_the_same_bits(
    pool: Pool, tmp_path: Path, family: str, has_membership: bool, offload: bool
) -> None:
    whole, resumed = (
        sorted(pool.run(life, 2, family, tmp_path, has_membership and free_port(), offload)) for _ in range(2)
    )
    assert resumed == [(rank, 5, weights) for rank, _, weights in whole]
