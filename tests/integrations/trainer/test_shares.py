"""A faster host takes more micro-batches."""

from math import inf

import pytest

from relaxc.integrations.trainer.shares import MicroBatchTimes, split


@pytest.mark.parametrize(
    ("count", "seconds", "shares"),
    [(14, [1, 1, 3], [6, 6, 2]), (4, [1, 1, 1], [2, 1, 1]), (8, [1, 100], [7, 1]), (2, [3, 1, 2], [0, 1, 1])],
)
def test_the_split_gives_the_shortest_step(count: int, seconds: list[float], shares: list[int]) -> None:
    assert split(count, seconds) == shares


def test_the_shares_follow_a_host_that_slows_down_but_not_noise() -> None:
    speeds = MicroBatchTimes()
    speeds.begin_view(3)
    for reports, shares in [
        ([inf] * 3, [5, 5, 4]),
        ([1.02, 1.01, 1], [5, 5, 4]),
        ([1, 1, 3], [6, 6, 2]),
        ([3, 1, 1], [2, 6, 6]),
    ]:
        speeds.update(reports, 14)
        assert speeds.shares(14) == shares


def test_a_new_host_counts_as_a_typical_one() -> None:
    speeds = MicroBatchTimes()
    speeds.begin_view(3)
    speeds.update([1, 3, inf], 11)
    assert speeds.shares(11) == [6, 2, 3]


def test_a_host_reports_its_best_time_since_its_last_report() -> None:
    speeds = MicroBatchTimes()
    assert speeds.report() == inf
    for seconds in (1.0, 3.0):
        speeds.own_seconds = min(speeds.own_seconds, seconds)
        assert speeds.report() == speeds.report() == seconds
