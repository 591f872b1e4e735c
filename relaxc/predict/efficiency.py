"""Reads specs/efficiency.json, the table of statistical efficiencies that benchmarks/convergence measures.

The statistical efficiency of a plan is the number of steps in which DDP reaches a validation loss, divided by the
number of steps in which the plan reaches it. If DDP needs 80 steps and the plan needs 100, the efficiency is 0.8.

The table has a row for each spec, task, number of workers and length of run. The rows of a spec with the same workers
and length are summarized in one `Efficiency`, if they cover several tasks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cache
from statistics import median
from typing import Literal, NamedTuple

import msgspec

from relaxc.base.resources import MissingResource, folder

FILE = "efficiency.json"
DDP = "allreduce"
"""The spec that computes the same results as DistributedDataParallel."""
ALONE = "alone"
"""Stands for one worker with its own batch and no exchange."""
WORKERS = 4
"""The number of workers in most measurements."""
FEWEST_TASKS = 2
"""One task gives no efficiency, since a spec may match DDP on one task and need four times the steps on another."""


class Measurement(msgspec.Struct, frozen=True, omit_defaults=True):
    """A row of the table: the efficiency of one spec on one task."""

    spec: str
    """The name of a spec of the library, the text of a statement, or ALONE."""
    task: str
    workers: int
    length: Literal["short", "medium", "long"]
    """The rough length of the run. Rows that differ in it are never summarized together."""
    steps: int
    efficiency: float
    is_non_iid: bool = False
    """Whether the task gives each worker data of a different distribution."""
    changes: dict[str, str | int | float] = {}
    """The settings that differ from the task's own, such as the optimizer. `Efficiency` ignores such rows."""
    network: str = ""
    """The emulated link, such as "20Mbps, 25ms". It is empty for loopback."""
    bytes: float | None = None
    """The bytes that were sent for the task's model, as a fraction of DDP's, if the benchmark counts them."""


class Basis(NamedTuple):
    """The runs behind an `Efficiency`: the number of tasks, the range of their steps, and the number of workers."""

    tasks: int
    fewest_steps: int
    most_steps: int
    workers: int

    def __str__(self) -> str:
        steps = " to ".join(f"{each:,}" for each in sorted({self.fewest_steps, self.most_steps}))
        return f"{self.tasks} tasks of {steps} steps with {self.workers} workers"


class Efficiency(NamedTuple):
    """The median and the range of a plan's efficiencies on several tasks. Print its basis wherever you print it."""

    median: float
    low: float
    high: float
    basis: Basis | None = None
    """None for a plan that computes what DDP computes, so that its efficiency is 1 without a measurement."""

    def __str__(self) -> str:
        middle, low, high = (f"{value:.2f}" for value in (self.median, self.low, self.high))
        return middle if low == high else f"{middle} ({low} to {high})"

    @property
    def with_basis(self) -> str:
        """A text such as "0.98 (0.95 to 1.00) on 19 tasks of 24 to 320 steps with 4 workers"."""
        return f"{self} on {self.basis}" if self.basis else str(self)


@cache
def shipped() -> tuple[Measurement, ...]:
    """Read the table. Raises MissingResource if the installation lacks it."""
    path = folder("specs") / FILE
    if not path.is_file():
        raise MissingResource(f"the table of measured efficiencies, {path}, is missing: install relaxc again")
    return msgspec.json.decode(path.read_bytes(), type=tuple[Measurement, ...])


def all_measured(name: str, only_non_iid: bool = False) -> list[Efficiency]:
    """Return a spec's efficiency for each number of workers and length of run, by descending number of tasks."""
    groups = defaultdict(list)
    for row in shipped():
        if row.spec == name and not row.changes and (row.is_non_iid or not only_non_iid):
            groups[row.workers, row.length].append(row)
    return [_summary(rows) for rows in sorted(groups.values(), key=len, reverse=True) if len(rows) >= FEWEST_TASKS]


def measured(name: str, only_non_iid: bool = False) -> Efficiency | None:
    """Return a spec's efficiency with WORKERS workers, at the length of run that has the most tasks, or None."""
    found = all_measured(name, only_non_iid)
    return next((each for each in found if each.basis and each.basis.workers == WORKERS), None)


def _summary(rows: Sequence[Measurement]) -> Efficiency:
    """Summarize rows. A value above 1 counts as 1, so that noise in the measurements can't rank a plan above DDP."""
    values, steps = [min(row.efficiency, 1.0) for row in rows], [row.steps for row in rows]
    basis = Basis(len(rows), min(steps), max(steps), rows[0].workers)
    return Efficiency(median(values), min(values), max(values), basis)


def describe_bases(efficiencies: Mapping[str, Efficiency | None]) -> str:
    """Return a text that says on which runs the `efficiencies` were measured. Their keys are the names of plans.

    If the plans differ in their `Basis`, each basis is followed by the names of its plans.

    Example:
        >>> describe_bases({name: measured(name) for name in ("four_bits", "two_bits")})
        '19 tasks of 24 to 320 steps with 4 workers'
    """
    names = defaultdict(list)
    for name, efficiency in efficiencies.items():
        if efficiency and efficiency.basis:
            names[efficiency.basis].append(name)
    return "; ".join(f"{basis} ({', '.join(each)})" if len(names) > 1 else str(basis) for basis, each in names.items())
