"""Measures how much of the CPU other programs take, since they distort the demo's times."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

BUSY_COLUMNS = (1, 2, 3, 8)
"""The columns user, nice, system and steal of /proc/stat. Interrupts are left out, since the links cause them."""


@contextmanager
def record_free_cores(samples: list[float]) -> Iterator[None]:
    """Append to `samples` the mean number of cores that other programs have left free during the block.

    The block must wait for the processes that it starts, or their time counts as that of other programs.
    """
    start, of_others = time.monotonic(), _seconds_of_others()
    yield
    samples.append(len(os.sched_getaffinity(0)) - (_seconds_of_others() - of_others) / (time.monotonic() - start))


def _seconds_of_others() -> float:
    """Return the CPU time on this process's cores, without that of this process and its finished descendants."""
    cores = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    rows = map(str.split, Path("/proc/stat").read_text().splitlines())
    ticks = sum(int(row[column]) for row in rows if row[0] in cores for column in BUSY_COLUMNS)
    return ticks / os.sysconf("SC_CLK_TCK") - sum(os.times()[:4])
