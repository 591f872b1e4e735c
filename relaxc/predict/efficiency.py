"""Reads specs/efficiency.json, the table of statistical efficiencies that benchmarks/convergence measures.

The statistical efficiency of a plan is the number of steps in which DDP reaches a validation loss, divided by the
number of steps in which the plan reaches it. If DDP needs 80 steps and the plan needs 100, the efficiency is 0.8.

The table has a row for each spec, task and number of workers. An `Efficiency` summarizes the rows of several tasks.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cache
from math import log
from statistics import median
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from relaxc.base.resources import MissingResource, folder
from relaxc.base.tuned_specs import split_settings, with_settings

FILE = "efficiency.json"
DDP = "allreduce"
"""The spec that computes the same results as DistributedDataParallel."""
ALONE = "alone"
"""Stands for one worker with its own batch and no exchange."""
WORKERS = 4
"""The number of workers in most measurements."""
FEWEST_TASKS = 2
"""One task gives no efficiency, since a spec may match DDP on one task and need four times the steps on another."""
TUNABLE_SPEC, PERIODS = "late_signs", (4, 8, 16, 32)
"""The spec whose period relaxc fits to a link, and its measured periods. The first one is its default."""


class Measurement(msgspec.Struct, frozen=True):
    """A row of the table: the efficiency of one spec on one task."""

    spec: str
    """The name of a spec of the library, a result of `with_period`, the text of a statement, or ALONE."""
    task: str
    workers: int
    suite: Literal["short", "long", "periods", "other"]
    """The short or the long tasks of the recommended specs, those of PERIODS, or those of the other specs."""
    steps: int
    efficiency: float


class Basis(NamedTuple):
    """The runs behind an `Efficiency`: the number of tasks, and the ranges of their steps and workers."""

    tasks: int
    fewest_steps: int
    most_steps: int
    fewest_workers: int
    most_workers: int
    is_relative: bool = False
    """Whether the tasks give only the ratio to the default period, which is interpolated between PERIODS."""

    def __str__(self) -> str:
        steps, workers = _range(self.fewest_steps, self.most_steps), _range(self.fewest_workers, self.most_workers)
        relative = ", as an estimate from the ratios between periods" if self.is_relative else ""
        return f"{self.tasks} tasks of {steps} steps with {workers} workers{relative}"


def _range(low: int, high: int) -> str:
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"


class Efficiency(NamedTuple):
    """The median and the range of a plan's efficiencies on several tasks. Print its basis wherever you print it."""

    median: float
    low: float
    high: float
    basis: Basis | None = None
    """None for a plan that computes what DDP computes, so that its efficiency is 1 without a measurement."""
    is_extrapolated: bool = False
    """Whether the figures are for more workers than any run of `basis` had."""

    def __str__(self) -> str:
        middle, low, high = (f"{value:.2f}" for value in (self.median, self.low, self.high))
        return middle if low == high else f"{middle} ({low} to {high})"

    @property
    def with_basis(self) -> str:
        """A text such as "0.99 (0.95 to 1.00) on 21 tasks of 24 to 320 steps with 4 workers"."""
        return f"{self} on {self.basis}" if self.basis else str(self)


@cache
def shipped() -> tuple[Measurement, ...]:
    """Read the table. Raises MissingResource if the installation lacks it."""
    path = folder("specs") / FILE
    if not path.is_file():
        raise MissingResource(f"the table of measured efficiencies, {path}, is missing: install relaxc again")
    return msgspec.json.decode(path.read_bytes(), type=tuple[Measurement, ...])


def with_period(period: int) -> str:
    """Return the arguments of `--spec` for a period, such as `late_signs --set period=8`."""
    return TUNABLE_SPEC if period == PERIODS[0] else with_settings(TUNABLE_SPEC, {"period": str(period)})


def period_in(name: str) -> int | None:
    """Return the period that a result of `with_period` sets, or None if the name sets none."""
    spec, settings = split_settings(name)
    return int(settings["period"]) if (spec, *settings) == (TUNABLE_SPEC, "period") else None


def all_measured(name: str) -> list[Efficiency]:
    """Return a spec's efficiency for each number of workers and each suite, by descending number of tasks."""
    if period_in(name):
        return [found] if (found := for_workers(name, WORKERS, depends_on_workers=True)) else []
    groups = defaultdict(list)
    for row in _rows_of(name):
        groups[row.workers, row.suite].append(row)
    return [found for rows in sorted(groups.values(), key=len, reverse=True) if (found := summarize(rows))]


def measured(name: str) -> Efficiency | None:
    """Return a spec's efficiency on all its tasks with WORKERS workers, or None."""
    return summarize([row for row in _rows_of(name) if row.workers == WORKERS])


def for_workers(name: str, workers: int, depends_on_workers: bool) -> Efficiency | None:
    """Return the efficiency that a run can expect, or None if the spec was not measured.

    The figure comes from the tasks with this number of workers, or else with the next higher or the highest number.

    - If the number of workers matters little, the long runs are always included.
    - Otherwise, with more workers than were measured, the additional steps are assumed to grow with the number of
      other workers. So if 16 workers need 20 % more steps than DDP, 31 workers need 40 % more.

    Args:
        name: The name of the spec in the table.
        workers: The run's number of workers. A host that acts as one worker counts once.
        depends_on_workers: Whether the efficiency falls with more workers, as with local steps or a low rank.
    """
    if name == DDP or workers == 1:
        return Efficiency(1.0, 1.0, 1.0)
    if period := period_in(name):
        return _for_period(period, workers)
    counts = [each.basis.most_workers for each in all_measured(name) if each.basis]
    measured_workers = min((count for count in counts if count >= workers), default=max(counts, default=0))
    always = () if depends_on_workers else ("long",)
    rows = [row for row in _rows_of(name) if row.workers == measured_workers or row.suite in always]
    if (found := summarize(rows)) is None:
        return None
    if workers > measured_workers:
        return _extrapolated(found, (workers - 1) / (measured_workers - 1) if depends_on_workers else 1)
    return found


def of_one_host(workers: int) -> Efficiency | None:
    """Return the efficiency of one worker alone, relative to DDP with `workers`, or None if it was not measured.

    Each number of workers was measured on other tasks. So that more workers never seem to learn less in a step, the
    figures may only fall, and are interpolated over the logarithm of the workers. Beyond them, see `for_workers`.
    """
    rows = _rows_of(ALONE)
    counts = sorted({row.workers for row in rows})
    found = {n: each for n in counts if (each := summarize([row for row in rows if row.workers == n]))}
    if not found:
        return None
    falling = np.minimum.accumulate([(1, 1, 1), *(each[:3] for each in found.values())])
    middle, low, high = (float(np.interp(log(workers), np.log([1, *found]), each)) for each in falling.T)
    nearest = min((n for n in found if n >= workers), default=max(found))
    between = Efficiency(middle, low, high, found[nearest].basis)
    return _extrapolated(between, (workers - 1) / (nearest - 1)) if workers > nearest else between


def _extrapolated(found: Efficiency, growth: float) -> Efficiency:
    """Multiply the steps that a plan needs beyond those of DDP by `growth`."""
    middle, low, high = (value / (value + growth * (1 - value)) for value in (found.median, found.low, found.high))
    return Efficiency(middle, low, high, found.basis, is_extrapolated=True)


def _for_period(period: int, workers: int) -> Efficiency | None:
    """Return the efficiency of TUNABLE_SPEC, scaled by the measured ratio of this period to the default one.

    The fractions are interpolated over the logarithm of the period. Beyond PERIODS there is no result.
    """
    rows = {(row.spec, row.task): row for row in shipped() if row.suite == "periods"}

    def fraction(first: Measurement) -> Measurement:
        values = [rows[with_period(each), first.task].efficiency / first.efficiency for each in PERIODS]
        return msgspec.structs.replace(first, efficiency=float(np.interp(log(period), np.log(PERIODS), values)))

    kept = summarize([fraction(row) for row in rows.values() if row.spec == TUNABLE_SPEC])
    usual = for_workers(TUNABLE_SPEC, workers, depends_on_workers=True)
    if kept is None or usual is None or not PERIODS[0] <= period <= PERIODS[-1]:
        return None
    figures = usual.median * kept.median, usual.low * kept.low, usual.high * kept.high
    return Efficiency(*figures, kept.basis and kept.basis._replace(is_relative=True), is_extrapolated=workers > WORKERS)


def _rows_of(name: str) -> list[Measurement]:
    return [row for row in shipped() if row.spec == name and row.suite != "periods"]


def summarize(rows: Sequence[Measurement]) -> Efficiency | None:
    """Summarize rows, or return None if they have fewer than FEWEST_TASKS tasks.

    A value above 1 counts as 1, so that noise in the measurements can't rank a plan above DDP.
    """
    if (tasks := len({row.task for row in rows})) < FEWEST_TASKS:
        return None
    values = [min(row.efficiency, 1.0) for row in rows]
    steps, workers = [row.steps for row in rows], [row.workers for row in rows]
    basis = Basis(tasks, min(steps), max(steps), min(workers), max(workers))
    return Efficiency(median(values), min(values), max(values), basis)


def describe_bases(efficiencies: Mapping[str, Efficiency | None]) -> str:
    """Return a text that says on which runs the `efficiencies` were measured. Their keys are the names of plans.

    If the plans differ in their `Basis`, each basis is followed by the names of its plans.

    Example:
        >>> describe_bases({name: measured(name) for name in ("four_bits", "two_bits")})
        '25 tasks of 24 to 3,200 steps with 4 workers'
    """
    names = defaultdict(list)
    for name, efficiency in efficiencies.items():
        if efficiency and efficiency.basis:
            names[efficiency.basis].append(name)
    return "; ".join(f"{basis} ({', '.join(each)})" if len(names) > 1 else str(basis) for basis, each in names.items())
