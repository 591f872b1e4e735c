"""Habits of scripts for FSDP: blocks of several layers as units, and accumulation by FSDP's own flag."""

from contextlib import nullcontext
from functools import partial
from typing import Any

import loops
import pytest
import sharded
import torch
from pool import Pool
from torch import nn

pytestmark = pytest.mark.slow


def blocks() -> nn.Module:
    return nn.Sequential(*(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6)) for _ in range(2)))


def accumulated(rank: int, spec: str, by_flag: bool) -> tuple[list[torch.Tensor], int]:
    """Train with two micro-batches, and evaluate after each step. Return the weights and the exchanges of gradients."""
    mesh = sharded.make_mesh()
    model: Any
    model, optimizer = sharded.make(sharded.Setting(blocks, wrap=nn.Sequential), mesh["shard"])
    relaxed = loops.plan(spec).attach(model, optimizer, group=mesh["replicate"])
    for t in range(3):
        optimizer.zero_grad()
        if by_flag:
            model.set_requires_all_reduce(False)
            sharded.loss(model, sharded.batch(rank, 10 + t)).backward()
            model.set_requires_all_reduce(True)
        else:
            with relaxed.no_sync():
                sharded.loss(model, sharded.batch(rank, 10 + t)).backward()
        sharded.loss(model, sharded.batch(rank, t)).backward()
        optimizer.step()
        with relaxed.consensus(), torch.no_grad():
            model(sharded.batch(rank, 99))
    exchanges = int(relaxed.stats()["exchanges"])
    relaxed.detach()
    return sharded.full_weights(model), exchanges


def both_ways(rank: int, workers: int, spec: str) -> None:
    (by_flag, exchanges), (by_block, wanted) = accumulated(rank, spec, True), accumulated(rank, spec, False)
    assert exchanges == wanted
    loops.same(by_flag, by_block)


@pytest.mark.parametrize(
    "spec",
    [
        "relax gradients { compress = quadratic }",
        "relax gradients { delay = 1 }",
        "relax with diloco { period = 2 }",
        "relax with dpsgd",
    ],
)
def test_accumulation_and_evaluation_with_blocks_as_units(pool: Pool, spec: str) -> None:
    pool.run(both_ways, 4, spec)


def repeated_passes(rank: int, _workers: int) -> None:
    def step(model: nn.Module, optimizer: torch.optim.Optimizer, t: int, relaxed: Any, syncs: bool) -> None:
        if syncs:
            sharded.loss(model, sharded.batch(rank, 20 + t)).backward()
        optimizer.zero_grad(set_to_none=t % 2 == 0)
        for part in range(3):
            with nullcontext() if part == 2 or (syncs and part == 0) else relaxed.no_sync():
                sharded.loss(model, sharded.batch(rank, 3 * t + part)).backward()
        optimizer.step()

    mesh, spec = sharded.make_mesh(), "relax gradients"
    weights = [sharded.train(sharded.Setting(step=partial(step, syncs=s), steps=4), mesh, spec) for s in (True, False)]
    loops.close(*weights, 1e-4)


def test_passes_may_be_repeated_or_dropped(pool: Pool) -> None:
    pool.run(repeated_passes, 4)
