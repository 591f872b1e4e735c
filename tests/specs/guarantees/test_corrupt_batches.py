"""One corrupt batch that the loop skips or clips costs about as many steps as with DDP."""

import math
from functools import cache
from typing import NamedTuple

import pytest
import torch
from guarantees import (
    DDP,
    ENTRY_POINTS,
    RECOMMENDED,
    WORKERS,
    Network,
    batch,
    cases,
    distributed,
    held_out_loss,
    skip_if_lacked,
    steps_of,
)
from pool import Pool
from torch import nn

from relaxc.plan.equilibration import PERIOD

pytestmark = pytest.mark.every_case
STEPS, CORRUPT_STEP = 48, 12
MAX_NORM, LARGE_NORM = 2, 10
"""The ordinary gradients have a norm of about 1."""
CORRUPTIONS = {"skipped spike": 1e4, "clipped spike": 1e4, "skipped NaN": math.nan}
"""The factor by which one worker multiplies the targets of the corrupt batch."""


class Outcome(NamedTuple):
    large_steps: int
    progress: float
    """The decrease of the held-out loss."""


def train(rank: int, _workers: int, spec: str, entry_point: str, corruption: str) -> tuple[int, float]:
    module = Network("hidden")
    optimizer = torch.optim.AdamW(module.parameters(), lr=5e-3, betas=(0.9, 0.95), weight_decay=0)
    initial_loss, large_steps = held_out_loss(module), 0
    with distributed(module, optimizer, spec, entry_point) as model:
        for step in steps_of(spec, STEPS):
            tokens, targets = batch(rank, step)
            factor = CORRUPTIONS.get(corruption, 1) if (rank, step) == (1, CORRUPT_STEP) else 1
            nn.functional.mse_loss(model(tokens), factor * targets).backward()
            is_large = not nn.utils.clip_grad_norm_(module.parameters(), MAX_NORM) < LARGE_NORM
            large_steps += is_large
            if is_large and corruption.startswith("skipped"):
                optimizer.zero_grad()
            optimizer.step()
            optimizer.zero_grad()
    return large_steps, initial_loss - held_out_loss(module)


@cache
def outcome(pool: Pool, spec: str, entry_point: str, corruption: str) -> Outcome:
    large_steps, progress = zip(*pool.run(train, WORKERS, spec, entry_point, corruption), strict=True)
    return Outcome(max(large_steps), sum(progress) / WORKERS)


def check(pool: Pool, spec: str, entry_point: str, corruption: str) -> None:
    clean, found = outcome(pool, spec, entry_point, ""), outcome(pool, spec, entry_point, corruption)
    assert found.large_steps - clean.large_steps <= outcome(pool, DDP, "wrapper", corruption).large_steps + 1, found
    assert found.progress > clean.progress - 0.1 * outcome(pool, DDP, "wrapper", "").progress, (found, clean)


@pytest.mark.parametrize(("spec", "corruption"), cases(list(CORRUPTIONS)))
def test_a_corrupt_batch_costs_about_one_step(pool: Pool, spec: str, corruption: str) -> None:
    skip_if_lacked(spec, "corrupt batches")
    check(pool, spec, "wrapper", corruption)


@pytest.mark.slow
@pytest.mark.parametrize("corruption", CORRUPTIONS)
@pytest.mark.parametrize("spec", RECOMMENDED)
def test_the_same_holds_in_elastic_training(pool: Pool, spec: str, corruption: str) -> None:
    skip_if_lacked(spec, "corrupt batches")
    check(pool, spec, "elastic", corruption)


def largest_weight(rank: int, _workers: int, spec: str, entry_point: str) -> float:
    """Train with SGD and without clipping. One record has a missing target and a huge one, and the loop skips it."""
    module = Network("hidden")
    optimizer = torch.optim.SGD(module.parameters(), lr=0.01)
    with distributed(module, optimizer, spec, entry_point) as model:
        for step in steps_of(spec, 2 * CORRUPT_STEP):
            tokens, targets = batch(rank, step)
            if (rank, step) == (1, CORRUPT_STEP):
                targets[0, :2] = torch.tensor([math.nan, -1e9])
            nn.functional.mse_loss(model(tokens), targets).backward()
            if not nn.utils.get_total_norm([weight.grad for weight in module.parameters()]).isfinite():
                optimizer.zero_grad()
            optimizer.step()
            optimizer.zero_grad()
    return max(float(weight.detach().abs().max()) for weight in module.parameters())


@pytest.mark.parametrize(("spec", "entry_point"), cases(ENTRY_POINTS, of_others=["wrapper"]))
def test_a_spike_beside_a_nan_does_not_reach_the_weights(pool: Pool, spec: str, entry_point: str) -> None:
    skip_if_lacked(spec, "corrupt batches")
    assert max(pool.run(largest_weight, WORKERS, spec, entry_point)) < 2


def norms_after_a_spike(rank: int, _workers: int, spec: str, spike: int) -> list[float]:
    """Each batch uses a quarter of the rows, so that some rows are measured for the first time in each measurement."""
    torch.manual_seed(0)
    table, targets, norms = nn.Embedding(1024, 32), torch.randn(1024, 32), []
    optimizer = torch.optim.SGD(table.parameters(), lr=0.0)
    torch.manual_seed(1 + rank)
    with distributed(table, optimizer, spec, "wrapper") as model:
        for step in range(spike + 4):
            rows, factor = torch.randint(1024, (256,)), 1e4 if (rank, step) == (1, spike) else 1
            nn.functional.mse_loss(model(rows), factor * targets[rows]).backward()
            norms.append(float(table.weight.grad.norm()))
            optimizer.step()
            optimizer.zero_grad()
    return norms[spike + 1 :]


@pytest.mark.parametrize("spike", [0, 1, PERIOD])
@pytest.mark.parametrize("spec", ["two_bits", "four_bits"])
def test_a_spike_does_not_return_after_a_step_that_measures_the_scales(pool: Pool, spec: str, spike: int) -> None:
    found, expected = (pool.run(norms_after_a_spike, WORKERS, each, spike)[0] for each in (spec, DDP))
    assert found == pytest.approx(expected, rel=0.2)
