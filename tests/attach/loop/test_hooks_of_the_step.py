"""The plan's part of a step runs before the script's own hooks of the step."""

from typing import Any

import loops
import pytest
from families import FAMILIES
from pool import Pool
from torch import nn

import relaxc


def wrapped(spec: str) -> relaxc.DistributedDataParallel:
    return relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(spec), advise=False)


def hooked(rank: int, _workers: int, spec: str) -> None:
    model = wrapped(spec)
    optimizer = loops.sgd(model)
    in_hook: list[Any] = []
    optimizer.register_step_post_hook(lambda *_: in_hook.append([*loops.weights(model), *loops.gradients(model)]))
    for t in range(5):
        loops.step(model, optimizer, rank, t)
        loops.same(in_hook.pop(), [*loops.weights(model), *loops.gradients(model)])
    model.detach()


@pytest.mark.parametrize("family", ["delayed", "local", "gossip"])
def test_a_hook_of_the_step_sees_what_the_loop_sees_after_the_step(pool: Pool, family: str) -> None:
    pool.run(hooked, 2, FAMILIES[family])


def two_models(rank: int, _workers: int) -> None:
    """Rank 1 skips the step that ends a round. It then runs the plans in the order of the forward passes."""
    models = [wrapped(FAMILIES["local"]) for _ in range(2)]
    optimizer = loops.sgd(nn.ModuleList(models))
    for t in range(8):
        optimizer.zero_grad()
        for model in models:
            loops.backward(model, rank, t)
        if (rank, t) != (1, 3):
            optimizer.step()
    for model in models:
        model.detach()


def test_the_plans_of_one_optimizer_keep_their_order(pool: Pool) -> None:
    pool.run(two_models, 2)
