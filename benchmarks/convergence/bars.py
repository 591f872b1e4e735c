"""The bars that the default plans and the recommended specs are meant to reach, each with its measured figure."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from benchmarks.convergence.efficiency import added_memory, fraction_of_bytes, saved_efficiencies
from benchmarks.convergence.loss_ratios import saved_loss_ratios
from benchmarks.convergence.problems.pretrained import PretrainedLanguage
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import LONG, MANY_WORKERS, ORDINARY, STRESS_TESTS
from benchmarks.support.targets import Target

ALL = tuple(task.name for task in ORDINARY)
LANGUAGE_MODELS = tuple(task.name for task in ORDINARY if type(task.problem) is PretrainedLanguage)
IID = tuple(task.name for task in ORDINARY if not task.is_non_iid)
Summary = Callable[[Iterable[float]], float]


@dataclass(frozen=True)
class Bounds:
    """The bars of a plan that only quantizes gradients."""

    percent_of_bytes: float | None
    median: float
    lowest: float
    language_models: float
    loss_ratio: float


BOUNDS = {
    "four_bits": Bounds(None, 0.97, 0.92, 0.97, 1.3),
    "three_bits": Bounds(9.5, 0.97, 0.92, 0.97, 1.3),
    "two_bits": Bounds(7, 0.95, 0.88, 0.96, 1.5),
}
BOUNDS_AT_SCALE = dict.fromkeys(BOUNDS, (0.95, 0.85, 0.93)) | {"late_updates": (0.90, 0.80, 0.85)}
"""The bars for the median of the long tasks, for the lowest long task, and for the median with 16 workers."""


@dataclass(frozen=True)
class Bar:
    """A target, and the tasks that its figure still lacks. Without any of its tasks, the figure is NaN."""

    target: Target
    missing: Sequence[str] = ()

    @property
    def is_measured(self) -> bool:
        return not math.isnan(self.target.measured)

    @property
    def verdict(self) -> str:
        if not self.is_measured:
            return "not measured"
        verdict = "reached" if self.target.reached else "**missed**"
        return f"{verdict}, without {len(self.missing)} of its tasks" if self.missing else verdict


def bars(saved: SavedRuns) -> Iterator[Bar]:
    """Yield the bars of the default plans, of the named specs, and for long runs and 16 workers."""

    def at_least(bound: float, spec: str, figure: str, of: Summary, tasks: Sequence[str] = ALL) -> Bar:
        return _bar(f"`{spec}`: {figure}", bound, saved_efficiencies(saved, spec), of, tasks)

    for spec, bounds in BOUNDS.items():
        if bounds.percent_of_bytes is not None:
            yield _bytes_at_most(bounds.percent_of_bytes, spec)
        yield at_least(bounds.median, spec, "median efficiency", median)
        yield at_least(bounds.lowest, spec, "lowest efficiency", min)
        yield at_least(bounds.language_models, spec, "lowest efficiency on a real language model", min, LANGUAGE_MODELS)
        name, stress = (
            f"`{spec}`: highest loss on a stress test, relative to DDP's",
            [task.name for task in STRESS_TESTS],
        )
        yield _bar(name, bounds.loss_ratio, saved_loss_ratios(saved, spec), max, stress, at_most=True)
    yield _bytes_at_most(2.5, "low_rank")
    yield at_least(0.93, "low_rank", "lowest efficiency on a real language model", min, LANGUAGE_MODELS)
    name = "`low_rank`: bytes that it adds to a GPU for each parameter of GPT-2"
    yield Bar(Target(name, 6, round(added_memory("low_rank"), 2), at_most=True))
    yield at_least(0.90, "late_updates", "median efficiency", median)
    yield at_least(0.78, "late_updates", "lowest efficiency with IID data", min, IID)
    yield at_least(0.90, "late_updates", "efficiency on `distilgpt2`", min, ["distilgpt2"])
    yield _bytes_at_most(4.5, "late_updates")
    yield from bars_at_scale(saved)


def bars_at_scale(saved: SavedRuns) -> Iterator[Bar]:
    """Yield the bars for long runs and for 16 workers."""
    long, many_workers = [task.name for task in LONG], [task.name for task in MANY_WORKERS]
    for spec, (long_median, long_lowest, many_median) in BOUNDS_AT_SCALE.items():
        figures = saved_efficiencies(saved, spec)
        yield _bar(f"`{spec}`: median efficiency of the long tasks", long_median, figures, median, long)
        yield _bar(f"`{spec}`: lowest efficiency of a long task", long_lowest, figures, min, long)
        yield _bar(f"`{spec}`: median efficiency with 16 workers", many_median, figures, median, many_workers)


def _bytes_at_most(percent: float, spec: str) -> Bar:
    measured = round(100 * fraction_of_bytes(spec), 2)
    return Bar(Target(f"`{spec}`: percent of DDP's bytes for GPT-2", percent, measured, at_most=True))


def _bar(
    name: str, bound: float, figures: Mapping[str, float], of: Summary, tasks: Sequence[str], at_most: bool = False
) -> Bar:
    """Return the bar for the summary `of` the figures of `tasks`."""
    values = [figures[task] for task in tasks if task in figures]
    measured = round(of(values), 3) if values else math.nan
    return Bar(Target(name, bound, measured, at_most=at_most), [task for task in tasks if task not in figures])
