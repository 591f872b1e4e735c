"""Reads the measured efficiencies that come with the library, and finds the efficiencies of a spec.

The efficiency of a plan is the number of steps that DistributedDataParallel needs for the same held-out loss, divided
by the steps taken. specs/efficiency_by_task.json has the main specs on many kinds of training.
specs/efficiency.json has the other specs on three tasks (`make bench-library`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from statistics import median
from typing import NamedTuple

import msgspec

from relaxc.base.resources import MissingResource, folder

DDP = "allreduce"
"""The spec that computes the same results as DistributedDataParallel."""
ALONE = "alone"
"""Stands for one worker with its own batch and no exchange."""
ACCUMULATION = "accumulation"
"""Stands for DDP that accumulates `batch_factor` batches for each step."""
WORKERS = 4
"""The number of workers in the measurements that `measured` uses."""


class Efficiency(NamedTuple):
    """The median and the range of a plan's efficiencies on several tasks."""

    median: float
    low: float
    high: float

    def __str__(self) -> str:
        middle, low, high = (f"{value:.2f}" for value in self)
        return middle if low == high else f"{middle} ({low} to {high})"


@dataclass(frozen=True)
class TaskTable:
    """The content of specs/efficiency_by_task.json."""

    tasks_with_sites: tuple[str, ...]
    """The tasks with non-IID data."""
    efficiencies: dict[str, dict[str, float]]
    """For each spec, its efficiency on each task."""


@dataclass(frozen=True)
class Measurement:
    """The efficiency of one spec on one task."""

    spec: str
    """The name of a spec of the library, the text of a statement, or ALONE."""
    task: str
    steps: int
    workers: int
    data: str
    """Either "equal", or "divided" for non-IID data."""
    network: str
    """The emulated link, such as "20Mbps, 25ms". It is empty for loopback."""
    efficiency: float
    bytes: float
    """The bytes that were sent, as a fraction of DistributedDataParallel's."""
    seed: int = 0
    rate_factor: float = 1.0
    """The learning rate, as a multiple of the task's rate."""
    optimizer: str = ""
    """Empty for the task's optimizer."""
    batch_factor: int = 1


@dataclass(frozen=True)
class Table:
    """The content of specs/efficiency.json."""

    tasks: dict[str, str]
    """The description of each task."""
    measurements: tuple[Measurement, ...]

    def of(self, name: str) -> list[Measurement]:
        """Return all measurements of the spec with this name."""
        return [each for each in self.measurements if each.spec == name]

    def relative_to_ddp(self, measurement: Measurement) -> float:
        """Return the efficiency divided by DDP's efficiency with the same settings, or unchanged if DDP has none."""
        ddp = (m for m in self.of(DDP) if m == replace(measurement, spec=DDP, efficiency=m.efficiency, bytes=m.bytes))
        return measurement.efficiency / next((m.efficiency for m in ddp), 1.0)


@cache
def shipped() -> Table:
    """Read specs/efficiency.json. Raises MissingResource if the installation lacks it."""
    return msgspec.json.decode(_read("efficiency.json"), type=Table)


@cache
def by_task() -> TaskTable:
    """Read specs/efficiency_by_task.json. Raises MissingResource if the installation lacks it."""
    return msgspec.json.decode(_read("efficiency_by_task.json"), type=TaskTable)


def _read(name: str) -> bytes:
    path = folder("specs") / name
    if not path.is_file():
        raise MissingResource(f"the table of measured efficiencies, {path}, is missing: install relaxc again")
    return path.read_bytes()


def measured(name: str, is_non_iid: bool = False) -> Efficiency | None:
    """Return the efficiency of a spec with WORKERS workers, or None if it was not measured.

    With `is_non_iid`, it uses only the tasks with non-IID data. A value above 1 counts as 1,
    so that noise in the measurements can't rank a plan above DDP.
    """
    tasks, table = by_task(), shipped()
    if name in tasks.efficiencies:
        found = [(value, task in tasks.tasks_with_sites) for task, value in tasks.efficiencies[name].items()]
    else:
        found = [(table.relative_to_ddp(m), m.data == "divided") for m in table.of(name) if m.workers == WORKERS]
    values = [min(value, 1.0) for value, is_by_site in found if is_by_site or not is_non_iid]
    return Efficiency(median(values), min(values), max(values)) if values else None
