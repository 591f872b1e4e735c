"""`wrapper.forward(x)` does what `wrapper(x)` does, and no backward pass bypasses the plan in silence."""

from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from cases import some_of
from families import FAMILIES, join
from log_lines import warned
from pool import Pool
from ports import free_port

import relaxc
from relaxc.elastic import agreement

STEPS = 6


class WithOwnForward(relaxc.DistributedDataParallel):
    """Drives DDP's reducer itself."""

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.reducer.prepare_for_backward([])
        return self.module(inputs)


def train(rank: int, family: str, is_direct: bool, **options: Any) -> list[torch.Tensor]:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(FAMILIES[family]), **options)
    optimizer = loops.sgd(model)
    for iteration in range(STEPS):
        loops.step(model.forward if is_direct else model, optimizer, rank, iteration)
    assert model.is_attached and model.relaxed.iterations == STEPS
    model.detach()
    return loops.weights(model)


def compare(rank: int, _workers: int, family: str) -> None:
    direct, called = (train(rank, family, is_direct) for is_direct in (True, False))
    if family != "asynchronous":  # Two runs of this family differ anyway.
        loops.same(direct, called)


@pytest.mark.parametrize("family", FAMILIES)
def test_forward_is_bitwise_identical_to_a_call(pool: Pool, family: str) -> None:
    pool.run(compare, 2, family)


def train_elastic(rank: int, workers: int, port: int) -> list[list[float]]:
    with patch.object(agreement, "RETURN_TIME", 0):
        weights = train(rank, "compressed", True, membership=join(rank, workers, port))
    return [weight.flatten().tolist() for weight in weights]


def test_elastic_workers_that_call_forward_train_together(pool: Pool) -> None:
    first, second = pool.run(train_elastic, 2, free_port())
    assert first == second


def bypass_elastic_plan(rank: int, workers: int, port: int, how: str) -> None:
    wrapper = WithOwnForward if how == "own forward" else relaxc.DistributedDataParallel
    model = wrapper(loops.mlp(), spec=loops.plan(FAMILIES["compressed"]), membership=join(rank, workers, port))
    _optimizer = loops.sgd(model)
    with patch.object(agreement, "RETURN_TIME", 0):
        loss = loops.loss(model, loops.batch(rank, 0))
    if how == "detach":
        model.detach()
    elif how == "relaxed.detach":
        model.relaxed.detach()
    assert "would train alone" in loops.refused("RX0457", loss.backward)


@pytest.mark.parametrize("how", some_of(("own forward", "detach", "relaxed.detach"), "own forward", "relaxed.detach"))
def test_an_elastic_wrapper_never_exchanges_without_its_plan(pool: Pool, how: str) -> None:
    pool.run(bypass_elastic_plan, 1, free_port(), how)


def bypass_plan(rank: int, _workers: int) -> None:
    model = WithOwnForward(loops.mlp(), spec=loops.plan(FAMILIES["local"]))
    with warned("the spec has no effect on this backward pass"):
        loops.step(model, loops.sgd(model), rank, 0)


def test_a_subclass_that_bypasses_the_forward_of_torch_gets_a_warning(pool: Pool) -> None:
    pool.run(bypass_plan, 2)
