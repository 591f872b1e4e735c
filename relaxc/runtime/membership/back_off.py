"""How long a process waits before it joins, if the ones before it have failed again and again.

The other workers stop for each process that joins, and once more when it fails.
"""

from __future__ import annotations

import msgspec

SHORT_LIFE = 120.0
"""Seconds. A process that has been a member for longer does not count as a failed start."""
FREE_STARTS = 3
"""How many processes may join in a row without a wait, although each had a short life."""
MAX_WAIT = 600.0
"""Seconds."""


class Start(msgspec.Struct, frozen=True):
    """The last time that a worker has joined the run."""

    time: float
    """By the clock of its host, in seconds."""
    count: int
    """How many processes in a row had a short life, with this one."""


def count_start(previous: Start | None, now: float) -> Start:
    """The record of a process that joins `now`."""
    failed = previous is not None and 0 <= now - previous.time < SHORT_LIFE
    return Start(now, previous.count + 1 if previous is not None and failed else 1)


def seconds_to_wait(start: Start) -> float:
    """0, then 60, 120, 240 and so on."""
    extra = start.count - FREE_STARTS
    return min(60.0 * 2.0 ** (extra - 1), MAX_WAIT) if extra > 0 else 0.0
