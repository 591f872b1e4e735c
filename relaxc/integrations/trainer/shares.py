"""Splits the micro-batches of a step among the hosts, so that a faster host takes more of them."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, isfinite
from statistics import mean

PERIOD = 4
"""The hosts exchange their times in the first step of a view, and then in every fourth step."""
LEAST_GAIN = 1.05
"""The shares change only if the step gets this many times as fast, so that noise doesn't move them."""


def split(count: int, seconds: Sequence[float]) -> list[int]:
    """Return how many of `count` micro-batches each host takes, given its `seconds` for one micro-batch.

    Each host gets at least one if there are enough, so that its time stays known.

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


class Speeds:
    """The times for a micro-batch from which all hosts compute the same shares."""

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
        """Take over the reports of all hosts, if that shortens a step of `count` micro-batches."""
        typical = mean([each for each in reports if isfinite(each)] or [1.0])
        seconds = [each if isfinite(each) else typical for each in reports]
        if step_seconds(self.shares(count), seconds) > LEAST_GAIN * step_seconds(split(count, seconds), seconds):
            self._agreed = seconds

    def shares(self, count: int) -> list[int]:
        return split(count, self._agreed)
