"""The table of the missed targets of all folders."""

from benchmarks.publish import folders, report
from benchmarks.support.tables import table
from benchmarks.support.targets import Target


def targets_of(folder: str) -> list[Target]:
    return list(getattr(report(folder), "targets", list)())


def missed_targets() -> str:
    targets = [target for folder in folders() for target in targets_of(folder)]
    rows = [(target.name, target.goal, f"{target.measured:.4g}") for target in targets if not target.reached]
    return table(["figure", "target", "measured"], rows) if rows else "No target is missed."


TEXTS = {"missed_targets": missed_targets}
SOURCES = {}
PLOTS = {}
