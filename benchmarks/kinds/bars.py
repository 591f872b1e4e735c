"""The bars that the rungs are meant to reach, each with its measured figure."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from benchmarks.kinds.efficiency import saved_efficiencies, share_of_bytes
from benchmarks.kinds.results import SavedRuns
from benchmarks.kinds.tasks import TASKS
from benchmarks.support.targets import Target
from relaxc.planner import ladder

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
    """Yield the bars of the default tier, of the rung after it, and of the rungs with local steps."""

    def at_least(
        bound: float, spec: str, figure: str, of: Callable[[Iterable[float]], float], tasks: Sequence[str] = ALL
    ) -> Bar:
        values = {task: value for task, value in saved_efficiencies(saved, spec).items() if task in tasks}
        measured = round(of(values.values()), 3) if values else math.nan
        return Bar(Target(f"`{spec}`: {figure}", bound, measured), [task for task in tasks if task not in values])

    def bytes_at_most(percent: float, spec: str) -> Bar:
        measured = round(100 * share_of_bytes(spec), 2)
        return Bar(Target(f"`{spec}`: percent of DDP's bytes for GPT-2", percent, measured, at_most=True))

    specs, default = ladder.shipped().specs, ladder.shipped().limit()
    for spec in specs[1 : default + 1]:
        yield at_least(0.97, spec, "median efficiency", median)
        yield at_least(0.92, spec, "lowest efficiency", min)
    yield bytes_at_most(11, specs[default])
    yield bytes_at_most(8.5, specs[default + 1])
    yield at_least(0.88, specs[default + 1], "lowest efficiency", min)
    yield at_least(0.90, "late_updates", "median efficiency", median)
    yield at_least(0.78, "late_updates", "lowest efficiency without data by site", min, WITHOUT_SITES)
    yield at_least(0.90, "late_updates", "efficiency on `distilgpt2`", min, ["distilgpt2"])
    yield at_least(0.70, "late_rounds_4", "median efficiency", median)
    figure = "lowest efficiency with data by site, for the best rung with local steps"
    local = [
        at_least(0.80, s, figure, min, WITH_SITES) for s in specs if not ladder.manifest_of(s).keeps_replicas_equal
    ]
    yield max(local, key=lambda bar: (-len(bar.missing), bar.target.measured))
