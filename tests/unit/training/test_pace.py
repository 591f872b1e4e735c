"""`Pace` keeps slow workers level with the fastest one. Time is simulated."""

from __future__ import annotations

import math
import random
from collections.abc import Callable

import pytest

from relaxc.training.worker.pace import Pace


def simulate(
    step: Callable[[int, int], float], workers: int = 4, period: int = 24, rounds: int = 40
) -> tuple[float, list[float], list[Pace]]:
    """`step(rank, t)` is the time of a step. Return the time of an iteration, each worker's share of skipped
    iterations, and the paces."""
    paces, skipped, seconds = [Pace() for _ in range(workers)], [0] * workers, 0.0
    for first in range(0, period * rounds, period):
        clocks = [0.0] * workers
        for t in range(first, first + period):
            for rank, pace in enumerate(paces):
                pace.fastest = min(other.step or math.inf for other in paces if other is not pace)
                computes = pace.should_compute()
                busy = step(rank, t) if computes else 0.0
                if computes:
                    pace.measure(busy)
                pace.advance(computes, busy, 0.0)
                clocks[rank] += busy
                skipped[rank] += not computes
        seconds += max(clocks)
        for pace in paces:
            pace.restart()
    return seconds / (period * rounds), [count / (period * rounds) for count in skipped], paces


@pytest.mark.parametrize("slowness", [(1, 2, 2, 4), (1, 1, 1, 4), (1, 1.1, 1.7, 6.5)])
def test_the_fastest_worker_keeps_its_rate_and_the_others_compute_what_they_can(slowness: tuple[float, ...]) -> None:
    draw = random.Random(0)
    seconds, skipped, _ = simulate(lambda rank, _t: slowness[rank] * draw.gauss(1, 0.02))
    assert 1 / seconds >= 0.95
    assert skipped[0] == 0
    for factor, share in zip(slowness, skipped, strict=True):
        assert 1 - share >= 1 / factor - 1 / 24, "a worker loses at most one step of a round"


@pytest.mark.parametrize("noise", [0.02, 0.1, 0.5])
def test_equal_workers_with_uneven_steps_skip_under_one_percent(noise: float) -> None:
    draw = random.Random(0)
    _, skipped, _ = simulate(lambda _rank, _t: draw.lognormvariate(0, noise))
    assert max(skipped) < 0.01


def test_a_compilation_in_the_first_step_does_not_make_a_worker_slow() -> None:
    assert simulate(lambda rank, t: 500.0 if (rank, t) == (1, 0) else 1.0)[1] == [0] * 4


def test_the_pace_follows_a_worker_that_changes_its_speed() -> None:
    seconds, skipped, paces = simulate(lambda rank, t: 4.0 if rank == 3 and 480 <= t < 1440 else 1.0, rounds=80)
    assert 1 / seconds >= 0.95
    assert 0.35 < skipped[3] < 0.42, "three of four iterations in half of the run"
    assert paces[3].step == 1


def test_a_worker_whose_step_is_longer_than_a_round_still_computes() -> None:
    _, skipped, _ = simulate(lambda rank, _t: 20.0 if rank == 3 else 1.0, period=8)
    assert 0.9 < skipped[3] < 0.98


def test_a_wait_uses_up_the_lead() -> None:
    pace = Pace()
    pace.fastest = 1.0
    for _ in range(3):
        pace.measure(4.0)
    for _ in range(3):
        pace.advance(False, 0.0, 0.0)
    assert pace.should_compute()
    pace.advance(False, 0.0, waited=3.0)
    assert not pace.should_compute()
