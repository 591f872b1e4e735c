"""Delays the join of a restarted worker whose previous processes have failed repeatedly.

The other workers stop for each process that joins, and once more when it fails.
"""

from __future__ import annotations

import time

import msgspec

from relaxc.log import advise
from relaxc.runtime.detection.liveness import Answer, Process, ask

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
    process: Process


def count_start(previous: Start | None, now: float, process: Process) -> Start:
    """The record of a `process` that joins `now`. A previous process that is still running has not failed."""
    if previous is None or not 0 <= now - previous.time < SHORT_LIFE:
        return Start(now, 1, process)
    is_running = isinstance(ask([previous.process])[previous.process], Answer)
    return Start(now, 1 if is_running else previous.count + 1, process)


def seconds_to_wait(start: Start) -> float:
    """Return 0 for the first `FREE_STARTS` starts, and then 60, 120, 240 and so on."""
    extra = start.count - FREE_STARTS
    return min(60.0 * 2.0 ** min(extra - 1, 10), MAX_WAIT) if extra > 0 else 0.0


def wait_before_joining(previous: bytes, name: str, process: Process) -> bytes:
    """Wait if this worker's previous processes have failed repeatedly.

    `previous` is the last `Start` of this worker as JSON, and the result is the new one.
    """
    try:
        start = count_start(msgspec.json.decode(previous, type=Start), time.time(), process)
    except (msgspec.DecodeError, ValueError):  # there is none, or it is malformed
        start = count_start(None, time.time(), process)
    if seconds := seconds_to_wait(start):
        advise(
            f"{start.count - 1} processes before {name} have joined the run and failed soon after. "
            f"All workers stop for each, so this one waits {seconds:g} s"
        )
        time.sleep(seconds)
    return msgspec.json.encode(msgspec.structs.replace(start, time=time.time()))
