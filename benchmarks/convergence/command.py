"""The options that the commands of this folder share."""

import argparse
import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from benchmarks.convergence.efficiency import efficiency
from benchmarks.convergence.loss_ratios import stress_result
from benchmarks.convergence.results import OutOfTimeError, SavedRuns
from benchmarks.convergence.tasks import FEW_WORKERS, LONG, MANY_WORKERS, REAL, SMALL, STRESS_TESTS, TASKS, Task
from benchmarks.publish import publish

GROUPS = {
    "small": SMALL,
    "real": REAL,
    "long": LONG,
    "2_workers": FEW_WORKERS,
    "16_workers": MANY_WORKERS,
    "stress": STRESS_TESTS,
    "tuning": tuple(task for task in SMALL if not task.is_test),
}
"""The groups of tasks that --tasks takes. `tuning` has the small tasks that are not test tasks."""


def parser_of(description: str | None, tasks: Sequence[str] = ()) -> argparse.ArgumentParser:
    """Return a parser with the option --minutes. If `tasks` names a default, it also has the option --tasks."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no run after this time")
    if tasks:
        text = f"names of tasks or of the groups {', '.join(GROUPS)} (default: {' '.join(tasks)})"
        parser.add_argument("--tasks", nargs="+", choices=[*GROUPS, *TASKS], default=tasks, metavar="TASK", help=text)
    return parser


def tasks_named(names: Sequence[str]) -> list[Task]:
    """Return the tasks for the values of --tasks."""
    return list(dict.fromkeys(task for name in names for task in GROUPS.get(name) or [TASKS[name]]))


def measure(saved: SavedRuns, task: Task, spec: str, seeds: int) -> None:
    """Train the missing runs for the figure of a spec on a task."""
    (stress_result if task in STRESS_TESTS else efficiency)(saved, task, spec, seeds)


@contextmanager
def runs_within(minutes: float) -> Iterator[SavedRuns]:
    """Give the saved runs to a block, and then update RESULTS.md.

    Exits with the status 3 if the block needs a new run after `minutes`.
    """
    try:
        yield SavedRuns(minutes=minutes)
    except OutOfTimeError:
        print("The time is over. The same command continues with the next run.", file=sys.stderr)
        sys.exit(3)
    finally:
        publish("convergence")
