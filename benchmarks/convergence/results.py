"""The saved runs, one line of JSON for each.

A run is found by a hash of the task's settings and of the spec's program. So a changed task or spec is measured again,
and specs with the same program share their runs. After a change to a problem's code, delete the lines of its tasks.
The hash doesn't cover relaxc's own arithmetic, such as error feedback: delete the lines of the specs that it changes.
"""

import hashlib
import json
import math
import os
import time
from collections.abc import Collection, Iterable
from pathlib import Path

import numpy as np

from benchmarks.convergence.tasks import Task
from benchmarks.convergence.training import EXACT_STEPS, Run, train
from benchmarks.support.identity import identity
from benchmarks.support.results import Results, Row, origin

FOLDER = Path(__file__).parent
RESULTS = Results.beside(__file__)
CURVE_POINTS = 20
"""A long run also saves its mean training loss in this many equal parts of its steps."""


class OutOfTimeError(Exception):
    """A run is missing, but the time for starting runs is over."""


class SavedRuns:
    """The runs of a result file. Several processes may add runs to the same file.

    Args:
        path: The file.
        minutes: No run starts after this time.
    """

    def __init__(self, path: Path = RESULTS.path, minutes: float = math.inf) -> None:
        self._path, self._end = path, time.monotonic() + 60 * minutes
        self._rows = self._read()

    def __contains__(self, run: Run) -> bool:
        return hash_of(run) in self._rows

    def loss(self, run: Run) -> float:
        """Return the held-out loss of a run, which is infinite if it diverged. A missing run is trained and saved.

        Raises OutOfTimeError if the run is missing and the time is over.
        """
        loss = self._row(run)["loss"]
        return math.inf if loss is None else loss

    def curve(self, run: Run) -> list[float]:
        """Return the mean training loss in each of CURVE_POINTS parts of a saved long run."""
        return list(self._row(run)["curve"])

    def _row(self, run: Run) -> Row:
        if hash_of(run) not in self._rows and time.monotonic() < self._end:
            self._rows = self._read()
            if hash_of(run) not in self._rows:
                self._measure(run)
        if row := self._rows.get(hash_of(run)):
            return row
        raise OutOfTimeError(f"{self._path} has no run of {run.spec} on {run.task.name}; run its benchmark")

    def _read(self) -> dict[str, Row]:
        return {row["hash"]: row for row in Results(self._path).rows()}

    def _measure(self, run: Run) -> None:
        row, start = _settings(run) | origin(), _processor_seconds()
        loss, batch_losses = train(run)
        row |= {"loss": loss, "seconds": round(_processor_seconds() - start, 1), "hash": hash_of(run)}
        print(row, flush=True)
        if run.task.is_long and batch_losses:
            row["curve"] = [round(part.mean(), 4) for part in np.array_split(batch_losses, CURVE_POINTS)]
        with self._path.open("a") as file:
            file.write(json.dumps(row) + "\n")
        self._rows[row["hash"]] = row


def runs_of(specs: Collection[str], tasks: Iterable[Task]) -> Results:
    """Return the lines of results.jsonl in which one of `specs` trains one of `tasks`."""
    return Results(RESULTS.path, {"spec": specs, "task": {task.name for task in tasks}})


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


def hash_of(run: Run) -> str:
    inputs = f"{run.task!r}{run.seed, run.workers, EXACT_STEPS}{identity(run.source, run.task.workers)}"
    return hashlib.sha256(inputs.encode()).hexdigest()[:12]


def short_name(spec: str) -> str:
    """Return the name of a spec's file, or else the spec itself."""
    return Path(spec).stem if spec.endswith(".relax") else spec


def _processor_seconds() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
