"""A script that writes to its weights reaches the loss that it reaches with DDP.

A spike is one step with 100 times the learning rate. A rollback loads only the model, and not the optimizer.
"""

from __future__ import annotations

import copy
import math
from functools import cache

import loops
import pytest
import torch
import torch.distributed as dist
from log_lines import logged
from pool import Pool
from torch import nn

import relaxc

SPECS = ["late_gradients", "late_updates", "relax updates { every = 8 }"]
RATE = 0.01
ROLLBACKS = {
    "load": (60, 66, 68),
    "write within a step": (60, 66, 68),
    "load in a script that clamps": (60, 66, 68),
    "load within a round": (65, 66, 67),
}
"""The steps of the checkpoint, of the spike and of the rollback."""
RESTART, DROP = "the plan restarts", "its unsent updates are dropped"


def network(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 4))


@cache
def examples(seed: int, rows: int) -> loops.Batch:
    x = 2 * torch.randn(rows, 8, generator=torch.Generator().manual_seed(seed))
    return x, 3 * network(99)(x).detach()


def wrapped(module: nn.Module, spec: str | None) -> nn.Module:
    if spec is None:
        return nn.parallel.DistributedDataParallel(module)
    return relaxc.DistributedDataParallel(module, spec=loops.plan(spec))


def clamp(module: nn.Module) -> None:
    for parameter in module.parameters():
        parameter.data.clamp_(-0.3, 0.3)


def train(rank: int, spec: str | None, case: str) -> float:
    """Return the held-out loss."""
    module = network(0)
    model = wrapped(module, spec)
    optimizer = torch.optim.AdamW(module.parameters(), lr=RATE)
    save, spike, load = ROLLBACKS.get(case, (-1, -1, -1))
    slow = loops.weights(module)
    for t in range(73):
        if t == save:
            saved = copy.deepcopy(module.state_dict())
        if t == load and case == "write within a step":
            dist.all_reduce(loops.loss(model, examples(rank, 32)).detach())  # the workers agree on the spike
            for parameter, value in zip(module.parameters(), saved.values(), strict=True):
                parameter.data.copy_(value)
        elif t == load:
            module.load_state_dict(saved)
        optimizer.param_groups[0]["lr"] = 100 * RATE if t == spike else RATE
        optimizer.zero_grad()
        loops.loss(model, examples(2 * t + rank, 32)).backward()
        if case == "clamp before the step":
            clamp(module)
        optimizer.step()
        if case in ("clamp", "load in a script that clamps"):
            clamp(module)
        for parameter, old in zip(module.parameters(), slow, strict=True):
            if case == "lookahead" and t % 5 == 4:
                parameter.data.copy_(old.lerp_(parameter.data, 0.5))
            if case == "prune" and t % 25 == 24:
                parameter.data.mul_(parameter.data.abs() > 0.03)
    with torch.no_grad():
        loss = loops.loss(module, examples(10**6, 1024)).item()
    if spec is not None:
        model.detach()
    return loss


def against_ddp(rank: int, _workers: int, spec: str, case: str) -> tuple[float, int]:
    """Return the loss as a multiple of DDP's loss, and the number of logged restarts."""
    with logged() as lines:
        loss = train(rank, spec, case)
    return loss / train(rank, None, case), sum(RESTART in line or DROP in line for line in lines)


def cases(names: list[str], quick: str) -> list[object]:
    return [pytest.param(name, marks=[] if name == quick else [pytest.mark.slow]) for name in names]


@pytest.mark.parametrize("case", cases(list(ROLLBACKS), quick="load within a round"))
@pytest.mark.parametrize("spec", SPECS)
def test_a_rollback_drops_the_spike_and_is_logged(pool: Pool, spec: str, case: str) -> None:
    (ratio, restarts), _ = pool.run(against_ddp, 2, spec, case)
    assert ratio < 1.5 and restarts == 1


@pytest.mark.parametrize("case", cases(["clamp", "clamp before the step", "prune", "lookahead"], quick="clamp"))
@pytest.mark.parametrize("spec", SPECS)
def test_an_edit_keeps_the_updates_in_flight(pool: Pool, spec: str, case: str) -> None:
    """The first two writes of Lookahead are still unusual."""
    (ratio, restarts), _ = pool.run(against_ddp, 2, spec, case)
    assert ratio < 1.5 and restarts == (2 if case == "lookahead" else 0)


def new_row(_rank: int, _workers: int, spec: str | None) -> float:
    """Train one row, and copy the others back after each step, as textual inversion does. Return how far it moved."""
    torch.manual_seed(0)
    module = nn.Embedding(500, 32)
    model = wrapped(module, spec)
    pretrained = module.weight.detach().clone()
    optimizer = torch.optim.AdamW(module.parameters(), lr=2e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 150)
    for _ in range(100):
        (-model(torch.tensor([499]))).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        with torch.no_grad():
            module.weight[:499] = pretrained[:499]
    if spec is not None:
        model.detach()
    return (module.weight - pretrained)[499].mean().item()


@pytest.mark.parametrize("spec", ["late_gradients", "relax with late_updates { boost = 1 }"])
def test_rows_that_are_copied_back_in_each_step_are_an_edit(pool: Pool, spec: str) -> None:
    assert pool.run(new_row, 2, spec)[0] == pytest.approx(pool.run(new_row, 2, None)[0], rel=0.1)


def restarts_of(rank: int, _workers: int, case: str) -> int:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS[2] if case != "diverged" else SPECS[0]).attach(model, optimizer)
    with logged() as lines:
        for t in range(6):
            optimizer.param_groups[0]["lr"] = math.inf if case == "diverged" else RATE
            loops.step(model, optimizer, rank, t)
            current = copy.deepcopy(model.state_dict())
            if case == "reload in each step":
                model.load_state_dict(current)
            elif case == "load and copy back":
                model.load_state_dict(loops.mlp(1).state_dict())
                for parameter, value in zip(model.parameters(), current.values(), strict=True):
                    parameter.data.copy_(value)
    relaxed.detach()
    return sum(RESTART in line or DROP in line for line in lines)


@pytest.mark.parametrize(("case", "restarts"), [("reload in each step", 2), ("load and copy back", 0), ("diverged", 0)])
def test_regular_reloads_swaps_and_weights_that_are_not_finite_are_no_loads(
    pool: Pool, case: str, restarts: int
) -> None:
    assert pool.run(restarts_of, 2, case)[0] == restarts
