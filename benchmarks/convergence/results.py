"""The saved runs, one line of JSON for each.

A run is found by a hash of the task's settings and of the spec's program. So a changed task or spec is measured again,
and specs with the same program share their runs. After a change to a problem's code, delete the lines of its tasks.
The hash doesn't cover relaxc's own arithmetic, such as error feedback: delete the lines of the specs that it changes.

An outdated line that is too costly to repeat at once may move to earlier_results.jsonl, as it is. The benchmark counts
its run as missing. Until the run is repeated, the reports use this line, and mark its figures with EARLIER.
"""

import hashlib
import json
import math
import os
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.convergence.tasks import Task
from benchmarks.convergence.training import EXACT_STEPS, Run, train
from benchmarks.support.identity import identity
from benchmarks.support.results import Results, Row, origin

FOLDER = Path(__file__).parent
CURVE_POINTS = 20
"""A long run also saves its mean training loss in this many equal parts of its steps."""
EARLIER = "†"


class OutOfTimeError(Exception):
    """A run is missing, but the time for starting runs is over."""


class SavedRuns:
    """The runs of a result file. Several processes may add runs to the same file.

    Args:
        path: The file.
        minutes: No run starts after this time.
    """

    def __init__(self, path: Path = FOLDER / "results.jsonl", minutes: float = math.inf) -> None:
        self._path, self._end = path, time.monotonic() + 60 * minutes
        self._rows = self._read()
        self.earlier = Results(path.with_stem(f"earlier_{path.stem}")).rows()
        """The runs of earlier versions of the specs."""

    def __contains__(self, run: Run) -> bool:
        return _hash(run) in self._rows or bool(self._earlier_row(run))

    def loss(self, run: Run) -> float:
        """Return the held-out loss of a run, which is infinite if it diverged. A missing run is trained and saved.

        Raises OutOfTimeError if the run is missing, the time is over, and no earlier run stands in for it.
        """
        loss = self._row(run)["loss"]
        return math.inf if loss is None else loss

    def curve(self, run: Run) -> list[float]:
        """Return the mean training loss in each of CURVE_POINTS parts of a saved long run."""
        return list(self._row(run)["curve"])

    def mark(self, spec: str, tasks: Iterable[Task]) -> str:
        """Return EARLIER if an earlier run stands in for the spec on one of the tasks, or else an empty string."""
        return EARLIER if any(self._earlier_row(Run(task, spec)) for task in tasks) else ""

    def _row(self, run: Run) -> Row:
        if _hash(run) not in self._rows and time.monotonic() < self._end:
            self._rows = self._read()
            if _hash(run) not in self._rows:
                self._measure(run)
        if row := self._rows.get(_hash(run)) or self._earlier_row(run):
            return row
        raise OutOfTimeError(f"{self._path} has no run of {run.spec} on {run.task.name}; run its benchmark")

    def _earlier_row(self, run: Run) -> Row | None:
        """Return the stand-in of a run. The first current seed replaces all seeds, so that no mean mixes versions."""
        if _hash(replace(run, seed=0)) in self._rows:
            return None
        settings = _settings(run).items()
        return next((row for row in self.earlier if settings <= row.items()), None)

    def _read(self) -> dict[str, Row]:
        return {row["hash"]: row for row in Results(self._path).rows()}

    def _measure(self, run: Run) -> None:
        row, start = _settings(run) | origin(), _processor_seconds()
        loss, batch_losses = train(run)
        row |= {"loss": loss, "seconds": round(_processor_seconds() - start, 1), "hash": _hash(run)}
        print(row, flush=True)
        if run.task.is_long and batch_losses:
            row["curve"] = [round(part.mean(), 4) for part in np.array_split(batch_losses, CURVE_POINTS)]
        with self._path.open("a") as file:
            file.write(json.dumps(row) + "\n")
        self._rows[row["hash"]] = row


def _settings(run: Run) -> Row:
    task = run.task
    return {
        "task": task.name,
        "steps": task.steps,
        "rate": task.rate,
        "spec": short_name(run.spec),
        "seed": run.seed,
        "on_workers": task.on_workers,
    }


def _hash(run: Run) -> str:
    inputs = f"{run.task!r}{run.seed, run.workers, EXACT_STEPS}{identity(run.source, run.task.workers)}"
    return hashlib.sha256(inputs.encode()).hexdigest()[:12]


def short_name(spec: str) -> str:
    """Return the name of a spec's file, or else the spec itself."""
    return Path(spec).stem if spec.endswith(".relax") else spec


def _processor_seconds() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
