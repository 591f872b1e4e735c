"""The tables and the plot of RESULTS.md. A table leaves out each plan that lacks a run on one of its tasks."""

from collections.abc import Mapping, Sequence
from functools import cache
from statistics import median

from matplotlib.figure import Figure

from benchmarks.kinds import agreement, scaling
from benchmarks.kinds.efficiency import efficiency, saved_seeds, share_of_bytes
from benchmarks.kinds.results import FOLDER, OutOfTimeError, SavedRuns
from benchmarks.kinds.tasks import REAL, SMALL, TASKS, Task
from benchmarks.kinds.training import Run
from benchmarks.support.tables import table
from relaxc.planner import ladder
from relaxc.planner.measurements import DDP

CANDIDATES = sorted(FOLDER.glob("candidates/*.relax"))
NOT_MEASURED = "This has not been measured yet."


def _saved() -> SavedRuns:
    """Read the saved runs. A report never starts a run."""
    return SavedRuns(minutes=0)


def efficiency_table(saved: SavedRuns, tasks: Sequence[Task], specs: Mapping[str, str]) -> str:
    """Return a table with a row for each task, and a column for each of the named `specs` that has all its runs."""
    columns = {
        f"`{name}`": _column(saved, tasks, spec)
        for name, spec in specs.items()
        if all(saved_seeds(saved, task, spec) for task in tasks)
    }
    if not columns:
        return NOT_MEASURED
    labels = [*map(_label, tasks), "**median**", "**range**", "seeds", "bytes for GPT-2"]
    return table(["task", *columns], zip(labels, *columns.values(), strict=True))


def _column(saved: SavedRuns, tasks: Sequence[Task], spec: str) -> list[str]:
    seeds = [saved_seeds(saved, task, spec) for task in tasks]
    cells = [efficiency(saved, task, spec, count) for task, count in zip(tasks, seeds, strict=True)]
    values = [cell.value for cell in cells]
    return [
        *map(str, cells),
        f"**{median(values):.2f}**",
        f"**{min(values):.2f} to {max(values):.2f}**",
        " to ".join(map(str, sorted({min(seeds), max(seeds)}))),
        f"{100 * share_of_bytes(spec):.1f} %",
    ]


def _label(task: Task) -> str:
    return f"`{task.name}` (test)" if task.is_test else f"`{task.name}`"


def tasks() -> str:
    def row(task: Task) -> list[object]:
        rate = f"{task.rate:g}" if task.is_tuned else f"{task.rate:g}, not tuned"
        return [_label(task), task.description, task.steps, rate]

    return table(["task", "training", "steps", "learning rate"], map(row, TASKS.values()))


def _rungs() -> dict[str, str]:
    return {rung.name: rung.spec for rung in ladder.shipped().rungs if rung.spec != DDP}


def small_tasks() -> str:
    return efficiency_table(_saved(), SMALL, _rungs())


def all_tasks() -> str:
    return efficiency_table(_saved(), (*SMALL, *REAL), _rungs())


def candidates() -> str:
    tuning = [task for task in SMALL if not task.is_test]
    return efficiency_table(_saved(), tuning, {path.stem: str(path) for path in CANDIDATES})


def candidates_on_real_models() -> str:
    return efficiency_table(_saved(), REAL, {path.stem: str(path) for path in CANDIDATES})


def real_workers() -> str:
    saved = _saved()
    try:
        rows = [
            [
                _label(real.task),
                f"`{real.spec}`",
                *(f"{saved.loss(run):.4f}" for run in (simulated, real, Run(simulated.task))),
            ]
            for simulated, real in agreement.pairs_of_runs()
        ]
    except OutOfTimeError:
        return NOT_MEASURED
    return table(["task", "spec", "loss in the interpreter", "on real workers", "DDP's loss"], rows)


@cache
def _points() -> list[scaling.Point]:
    """Return the points of the study of sizes, or none if it is incomplete."""
    try:
        return scaling.study(_saved())
    except OutOfTimeError:
        return []


def sizes() -> str:
    if not _points():
        return NOT_MEASURED
    header = ["parameters", "steps", *_points()[0].efficiencies, "DiLoCo's outer rate, momentum and inner factor"]
    rows = [
        [
            f"{point.parameters:,}",
            point.task.steps,
            *(f"{value:.2f}" for value in point.efficiencies.values()),
            f"{point.diloco.rate}, {point.diloco.momentum}, {point.diloco.inner}",
        ]
        for point in _points()
    ]
    plot = "![Efficiency against the size of the model](../../docs/images/efficiency_against_size.svg)"
    return f"{table(header, rows)}\n\n{plot}"


def draw_sizes(figure: Figure) -> None:
    axes = figure.subplots()
    for name in _points()[0].efficiencies:
        axes.plot([p.parameters for p in _points()], [p.efficiencies[name] for p in _points()], "o-", label=name)
    axes.set(xscale="log", xlabel="parameters", ylabel="efficiency", ylim=(0, None))
    axes.grid()
    axes.legend()


TEXTS = {
    text.__name__: text
    for text in (tasks, small_tasks, all_tasks, candidates, candidates_on_real_models, real_workers, sizes)
}
PLOTS = {"efficiency_against_size": draw_sizes} if _points() else {}
