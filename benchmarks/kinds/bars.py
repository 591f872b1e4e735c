"""The bars that the default plans and the recommended specs are meant to reach, each with its measured figure."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from benchmarks.kinds.efficiency import saved_efficiencies, share_of_bytes
from benchmarks.kinds.results import SavedRuns
from benchmarks.kinds.specs import DEFAULT
from benchmarks.kinds.tasks import TASKS
from benchmarks.support.targets import Target

ALL = tuple(TASKS)
WITH_SITES = tuple(name for name, task in TASKS.items() if task.has_sites)
WITHOUT_SITES = tuple(name for name in ALL if name not in WITH_SITES)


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
    """Yield the bars of the default plans, and then the bars of the recommended specs."""

    def at_least(
        bound: float, spec: str, figure: str, of: Callable[[Iterable[float]], float], tasks: Sequence[str] = ALL
    ) -> Bar:
        values = {task: value for task, value in saved_efficiencies(saved, spec).items() if task in tasks}
        measured = round(of(values.values()), 3) if values else math.nan
        return Bar(Target(f"`{spec}`: {figure}", bound, measured), [task for task in tasks if task not in values])

    def bytes_at_most(percent: float, spec: str) -> Bar:
        measured = round(100 * share_of_bytes(spec), 2)
        return Bar(Target(f"`{spec}`: percent of DDP's bytes for GPT-2", percent, measured, at_most=True))

    for spec in DEFAULT:
        yield at_least(0.97, spec, "median efficiency", median)
        yield at_least(0.92, spec, "lowest efficiency", min)
    yield bytes_at_most(11, "three_bits")
    yield at_least(0.90, "late_updates", "median efficiency", median)
    yield at_least(0.78, "late_updates", "lowest efficiency without data by site", min, WITHOUT_SITES)
    yield at_least(0.90, "late_updates", "efficiency on `distilgpt2`", min, ["distilgpt2"])
    yield at_least(0.80, "late_moments", "lowest efficiency with data by site", min, WITH_SITES)
