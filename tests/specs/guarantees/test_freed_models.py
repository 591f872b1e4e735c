"""A worker may free its model after its last step, while a slower worker is still in this step."""

import gc
import time

import pytest
import torch
import torch.distributed as dist
from guarantees import WIDTH, WORKERS, cases, plan_of
from pool import Pool
from torch import nn

import relaxc

pytestmark = pytest.mark.every_case
STEPS = 100
"""The last step starts a comparison of the replicas."""


def train(rank: int, spec: str, entry_point: str) -> None:
    model = nn.Linear(WIDTH, WIDTH)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    if entry_point == "wrapper":
        model = relaxc.DistributedDataParallel(model, spec=plan_of(spec))
    else:
        plan_of(spec).attach(model, optimizer)
    for step in range(1, STEPS + 1):
        model(torch.randn(4, WIDTH)).square().mean().backward()
        if (rank, step) == (0, STEPS):
            time.sleep(0.5)  # Rank 1 may or may not wait for this step, so no event can replace the pause.
        optimizer.step()
        optimizer.zero_grad()


def train_and_free(rank: int, _workers: int, spec: str, entry_point: str) -> None:
    train(rank, spec, entry_point)
    gc.collect()
    dist.barrier()


@pytest.mark.parametrize(("spec", "entry_point"), cases(["attach", "wrapper"], ["wrapper"]))
def test_a_freed_model_does_not_end_the_last_step_of_a_peer(pool: Pool, spec: str, entry_point: str) -> None:
    pool.run(train_and_free, WORKERS, spec, entry_point)
