"""Splits the micro-batches of a step among the hosts, so that a faster host takes more of them."""

from collections.abc import Sequence
from math import inf, isfinite
from statistics import mean

STEPS_BETWEEN_REPORTS = 4
"""The hosts exchange their micro-batch times after each membership change, and then at this interval."""
MIN_SPEEDUP = 1.05
"""The speed-up of a step that a new split must exceed, so that timing noise doesn't change the shares."""


def split(count: int, seconds: Sequence[float]) -> list[int]:
    """Return how many of `count` micro-batches each host takes, given its `seconds` for one micro-batch.

    If there are enough micro-batches, each host gets at least one, so that it can still measure its speed.

    Example:
        >>> split(14, [1, 1, 3])
        [6, 6, 2]
    """
    shares = [0] * len(seconds)
    for _ in range(count):
        host = min(range(len(seconds)), key=lambda h: (shares[h] > 0, (shares[h] + 1) * seconds[h]))
        shares[host] += 1
    return shares


def step_seconds(shares: Sequence[int], seconds: Sequence[float]) -> float:
    return max(share * each for share, each in zip(shares, seconds, strict=True))


class MicroBatchTimes:
    """Tracks each host's time per micro-batch. All hosts hold the same times, so they compute the same shares."""

    def __init__(self) -> None:
        self.own_seconds = inf
        """This host's shortest time since its last report. A mean would count the slow first steps of a process."""
        self._last_report = inf
        self._agreed: list[float] = []

    def begin_view(self, hosts: int) -> None:
        self._agreed = [1.0] * hosts

    def report(self) -> float:
        """Return the time that this host reports, which is infinite before its first step."""
        self._last_report = self.own_seconds if isfinite(self.own_seconds) else self._last_report
        self.own_seconds = inf
        return self._last_report

    def update(self, reports: Sequence[float], count: int) -> None:
        """Adopt the reported times if the resulting split shortens a step of `count` micro-batches."""
        typical = mean([each for each in reports if isfinite(each)] or [1.0])
        seconds = [each if isfinite(each) else typical for each in reports]
        if step_seconds(self.shares(count), seconds) > MIN_SPEEDUP * step_seconds(split(count, seconds), seconds):
            self._agreed = seconds

    def shares(self, count: int) -> list[int]:
        return split(count, self._agreed)
