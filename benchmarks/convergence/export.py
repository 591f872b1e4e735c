"""Writes the saved efficiencies into the library and into the documents. It trains nothing.

The library gets them in specs/efficiency_by_task.json, and in the comment of each spec.
"""

import argparse
from dataclasses import asdict

import msgspec

from benchmarks.convergence.efficiency import saved_efficiencies
from benchmarks.convergence.library.export import COMMENT, write_comment
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.specs import SPECS
from benchmarks.convergence.tasks import TASKS
from benchmarks.publish import publish
from relaxc.base.resources import folder
from relaxc.predict import efficiency
from relaxc.predict.efficiency import ALONE, WORKERS, TaskTable


def table_of(saved: SavedRuns) -> TaskTable:
    """Return the content of specs/efficiency_by_task.json. Each spec has the tasks on which it has run."""
    found = {spec: saved_efficiencies(saved, spec) for spec in SPECS}
    rounded = {spec: {task: round(value, 2) for task, value in values.items()} for spec, values in found.items()}
    non_iid = tuple(task.name for task in TASKS.values() if task.is_non_iid)
    return TaskTable(non_iid, {spec: values for spec, values in rounded.items() if values})


def comment(spec: str) -> str:
    """Return the line of a spec's comment with the efficiency that specs/efficiency_by_task.json has."""
    tasks = len(efficiency.by_task().efficiencies[spec])
    return f"{COMMENT}{efficiency.measured(spec)}, the median and range of {tasks} tasks with {WORKERS} workers."


def export(saved: SavedRuns) -> None:
    table = table_of(saved)
    (folder("specs") / "efficiency_by_task.json").write_bytes(
        msgspec.json.format(msgspec.json.encode(asdict(table))) + b"\n"
    )
    efficiency.by_task.cache_clear()
    for spec in table.efficiencies.keys() - {ALONE}:
        write_comment(spec, comment(spec))


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    export(SavedRuns(minutes=0))
    publish("convergence", "support")
