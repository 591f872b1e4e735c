"""A forward waits for the weights of a module where it first reads them. Reading them elsewhere is refused."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import pytest
import torch
from pool import Pool, WorkerError
from torch import nn

import relaxc
from relaxc.manifest import ModelTrace, WeightUse
from relaxc.training.plan import Plan

MIX = "relax weights { topology = ring }"
CODED = "relax weights { topology = ring, compress = 8bit }"
AVERAGE = "relax updates { every = 2, compress = 8bit }"


LEFT = {MIX: (0, 1, 1, 0, 0, 1), CODED: (0, 1, 1, 0, 0, 1), AVERAGE: (0, 0, 1, 0, 0, 1)}
"""Incomplete buckets after the first layer in each forward. The hooks are not yet verified in the first one. The fourth
is an evaluation, which completes all."""


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(12, 9), nn.Linear(9, 4)
        self.early = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.second(torch.tanh(self.first(x)))


def plan_of(spec: str, readers: bool = True) -> Plan:
    plan = relaxc.compile(spec)
    weights = {
        f"{module}.{name}": WeightUse(1 - share, share, module if readers else "")
        for module, share in (("first", 0.0), ("second", 0.5))
        for name in ("weight", "bias")
    }
    sizes = dict.fromkeys(("first_bucket_bytes", "bucket_bytes", "coded_bucket_bytes"), 4 * (12 * 9 + 9))  # one layer
    return replace(plan, manifest=msgspec.structs.replace(plan.manifest, trace=ModelTrace(weights), **sizes))


def start(spec: str, readers: bool = True) -> tuple[Net, torch.optim.Optimizer, Any]:
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    return net, optimizer, plan_of(spec, readers).attach(net, optimizer, overlap_forward=True)


def step(net: Net, optimizer: torch.optim.Optimizer, rank: int, t: int) -> None:
    x = torch.randn(8, 12, generator=torch.Generator().manual_seed(100 * rank + t))
    net(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def waiting(relaxed: Any) -> int:
    """The number of buckets whose weights are not complete, during a forward."""
    tail = relaxed._programs.per_optimizer[0].deferred
    return len(tail.pending) if tail is not None else 0


def weights(rank: int, workers: int, spec: str, readers: bool) -> tuple[list[list[float]], list[int]]:
    net, optimizer, relaxed = start(spec, readers)
    left: list[int] = []
    net.first.register_forward_hook(lambda *_: left.append(waiting(relaxed)))
    for t in range(5):
        step(net, optimizer, rank, t)
        if t == 2:
            with torch.no_grad():
                net(torch.zeros(1, 12))  # completes all weights, since an evaluation may read any
    relaxed.detach()
    return [p.detach().flatten().tolist() for p in net.parameters()], left


@pytest.mark.slow
@pytest.mark.parametrize("spec", [MIX, CODED, AVERAGE])
def test_weights_are_complete_where_they_are_read(pool: Pool, spec: str) -> None:
    whole = pool.run(weights, 3, spec, False)
    parts = pool.run(weights, 3, spec, True)
    assert [w for w, _ in whole] == [w for w, _ in parts]
    assert {tuple(left) for _, left in whole} == {(0,) * 6}
    assert {tuple(left) for _, left in parts} == {LEFT[spec]}


def without_backward(rank: int, workers: int) -> list[list[float]]:
    """A forward without a backward, one that ends in an exception, one of a single module, and complete()."""
    net, optimizer, relaxed = start(MIX)
    for t in range(3):
        step(net, optimizer, rank, t)
    net(torch.zeros(1, 12))
    step(net, optimizer, rank, 3)
    with pytest.raises(RuntimeError):
        net(torch.zeros(1, 5))
    assert waiting(relaxed) == 1
    net.second(torch.zeros(1, 9))
    assert waiting(relaxed) == 0, "after an exception, calling a submodule must complete all weights"
    step(net, optimizer, rank, 4)
    relaxed.complete()
    assert waiting(relaxed) == 0
    relaxed.detach()
    return [p.detach().flatten().tolist() for p in net.parameters()]


def test_a_forward_without_a_backward_changes_nothing(pool: Pool) -> None:
    whole = [w for w, _ in pool.run(plain, 2)]
    assert pool.run(without_backward, 2) == whole


def plain(rank: int, workers: int) -> tuple[list[list[float]], int]:
    net, optimizer, relaxed = start(MIX, readers=False)
    for t in range(5):
        step(net, optimizer, rank, t)
    relaxed.detach()
    return [p.detach().flatten().tolist() for p in net.parameters()], 0


class Functional(Net):
    """After `early` is set, the forward reads the second layer's weight without calling the layer."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = torch.tanh(self.first(x))
        return nn.functional.linear(hidden, self.second.weight, self.second.bias) if self.early else self.second(hidden)


def functional(rank: int, workers: int) -> None:
    net = Functional()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    plan_of(MIX).attach(net, optimizer, overlap_forward=True)
    for t in range(3):
        step(net, optimizer, rank, t)
    net.early = True
    step(net, optimizer, rank, 3)


def test_reading_a_weight_without_calling_its_module_is_refused(pool: Pool) -> None:
    with pytest.raises(WorkerError, match=r"RX0616: weights of second\.\w+ were read before they were complete"):
        pool.run(functional, 2)


def compiled(rank: int, workers: int) -> list[int]:
    net, optimizer, relaxed = start(MIX)
    left: list[int] = []
    net.compile(backend="eager")
    for t in range(3):
        step(net, optimizer, rank, t)
        left.append(waiting(relaxed))
    relaxed.detach()
    return left


@pytest.mark.slow
def test_a_compiled_model_waits_for_all(pool: Pool) -> None:
    assert pool.run(compiled, 2) == [[0, 0, 0]] * 2
