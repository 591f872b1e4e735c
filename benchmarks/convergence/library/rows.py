"""Finds the rows of the library benchmark in the table of efficiencies."""

from collections.abc import Sequence

from relaxc.predict.efficiency import WORKERS, Measurement, shipped

TASK, STEPS = "gpt", 1000
"""Each spec of the library has a run with this task and these steps."""


def row_of(
    spec: str,
    table: Sequence[Measurement] | None = None,
    task: str = TASK,
    steps: int = STEPS,
    workers: int = WORKERS,
    **changes: object,
) -> Measurement | None:
    """Return the row of a run in `table`, or else in the shipped table. `changes` are further fields of `Run`."""
    wanted = spec, task, steps, workers, {name: value for name, value in changes.items() if value}
    rows = table or shipped()
    return next((row for row in rows if (row.spec, row.task, row.steps, row.workers, row.changes) == wanted), None)
