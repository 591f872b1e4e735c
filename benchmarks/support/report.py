"""The table of the missed targets of all folders."""

from benchmarks.publish import folders, report, versions_of
from benchmarks.support.tables import table
from benchmarks.support.targets import Target


def targets_of(folder: str) -> list[Target]:
    return list(getattr(report(folder), "targets", list)())


def provenance_of(folder: str) -> str:
    """Return the versions of a folder's results, as a link to the folder from benchmarks/README.md."""
    files = {results for sources in report(folder).SOURCES.values() for results in sources}
    path = folder.replace(".", "/")
    return f"[{versions_of(*files)}]({path})"


def missed_targets() -> str:
    rows = [
        (target.name, target.goal, f"{target.measured:.4g}", provenance_of(folder))
        for folder in folders()
        for target in targets_of(folder)
        if not target.reached
    ]
    return table(["figure", "target", "measured", "version"], rows) if rows else "No target is missed."


TEXTS = {"missed_targets": missed_targets}
SOURCES = {}
PLOTS = {}
