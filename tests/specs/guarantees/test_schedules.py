"""The size of the weight updates follows the learning rate through warm restarts and plateaus, as with DDP."""

import math
from functools import cache

import pytest
import torch
from guarantees import TOKENS, WIDTH, WORKERS, cases, distributed, skip_if_lacked, steps_of
from pool import Pool
from torch import nn

pytestmark = pytest.mark.every_case
STEPS = 80
SCHEDULES = {
    "restarts": lambda step: 1.01 ** (step // 10) * (1 + math.cos(math.pi * (step % 10) / 9)) / 2,
    "plateaus": lambda step: 1 + 0.01 * (step // 20),
}
"""Factors of the learning rate. Each cycle of the restarts ends at 0, and begins a little higher than the last one."""


def travel(_rank: int, _workers: int, spec: str, schedule: str) -> list[float]:
    """Train with constant gradients. Return the mean change of each matrix, relative to the change under DDP."""
    torch.default_generator.manual_seed(0)
    module = nn.ModuleList([nn.Embedding(TOKENS, 2), nn.Linear(WIDTH, WIDTH, bias=False)])
    module.forward = lambda: sum(p.sum() for p in module.parameters())
    means = [p.mean().item() for p in module.parameters()]
    optimizer = torch.optim.Adam(module.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, SCHEDULES.get(schedule, lambda _: 1))
    with_ddp = 0.0  # Under a constant gradient, each step of Adam has the length of the learning rate.
    with distributed(module, optimizer, spec) as model:
        for _ in steps_of(spec, STEPS):
            with_ddp += optimizer.param_groups[0]["lr"]
            model().backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    return [(mean - p.mean().item()) / with_ddp for p, mean in zip(module.parameters(), means, strict=True)]


@cache
def mean_travel(pool: Pool, spec: str, schedule: str) -> list[float]:
    return torch.tensor(pool.run(travel, WORKERS, spec, schedule)).mean(0).tolist()


@pytest.mark.parametrize(("spec", "schedule"), cases(list(SCHEDULES)))
def test_the_steps_follow_the_learning_rate(pool: Pool, spec: str, schedule: str) -> None:
    skip_if_lacked(spec, "schedules")
    assert mean_travel(pool, spec, schedule) == pytest.approx(mean_travel(pool, spec, "constant"), rel=0.08)
