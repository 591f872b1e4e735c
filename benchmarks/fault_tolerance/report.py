"""The tables and the targets of runs with faults."""

from collections.abc import Iterator
from statistics import median

from benchmarks.fault_tolerance.chaos.task import SILENT, TIMEOUT
from benchmarks.support.results import Results
from benchmarks.support.tables import table
from benchmarks.support.targets import Target

KILLS, MEMBER_CHANGES, CHAOS = Results.of_scripts(__file__, "kills", "member_changes", "chaos/cases")
ALLOWED_GROWTH = {"threads": 2, "files": 2, "megabytes": 10}
"""The allowed growth of a worker's resources in a run. A leak at every fault would exceed these limits."""
FAULTS = {"kill": "a kill", "stop": "a stopped process", "broken_link": "a broken link", "hang": "a hang"}
DETECTION_SECONDS = {"kill": 0, "stop": SILENT, "broken_link": SILENT, "hang": TIMEOUT}
"""The time limit of the benchmark's membership that detects each fault. A kill closes the connections at once."""


def kills() -> str:
    rows = [
        (
            row["library"],
            ", ".join(f"{pause:.2f} s" for pause in row["pauses"]),
            "yes" if row["distinct_models"] == 1 else "no",
        )
        for row in KILLS.rows()
    ]
    return table(["library", "pause after each kill", "equal weights at the end"], rows)


def member_changes() -> str:
    few, many = MEMBER_CHANGES.rows()
    return (
        f"With a tiny model and a round trip of 100 ms, a join stalls {few['workers']} workers for "
        f"{few['join_seconds']:.1f} s and {many['workers']} workers for {many['join_seconds']:.1f} s. "
        f"A killed worker stalls them for {few['kill_seconds']:.1f} s and {many['kill_seconds']:.1f} s."
    )


def violations() -> int:
    return sum(len(row["violations"]) for row in CHAOS.rows())


def median_pause(kind: str) -> float:
    return median(pause for row in CHAOS.rows() for pause in row["pauses"].get(kind, ()))


def chaos() -> str:
    cases = CHAOS.rows()
    kinds = [kind for row in cases for kind, pauses in row["pauses"].items() for _ in pauses]
    pauses = ", ".join(f"{median_pause(kind):.1f} s at {name}" for kind, name in FAULTS.items())
    return (
        f"{len(cases)} runs, which cover each family of specs and a sharded model, had {len(kinds)} faults of "
        f"{len(set(kinds))} kinds. The checks found {violations() or 'no'} violations. "
        f"The median time between two steps was {pauses}."
    )


def targets() -> Iterator[Target]:
    ours = KILLS.one(library="relaxc")
    yield Target("kills: median pause in seconds", 1.5, median(ours["pauses"]), at_most=True)
    yield Target("kills: distinct models at the end", 1, ours["distinct_models"], at_most=True)
    for row in MEMBER_CHANGES.rows():
        seconds = max(row["kill_seconds"], row["join_seconds"])
        yield Target(f"seconds for a kill or a join with {row['workers']} workers", 3, seconds, at_most=True)
    yield Target("faults of all kinds: violations", 0, violations(), at_most=True)
    for kind, name in FAULTS.items():
        beyond = median_pause(kind) - DETECTION_SECONDS[kind]
        yield Target(f"faults of all kinds: median seconds to recover from {name}", 3, beyond, at_most=True)
    for name, allowed in ALLOWED_GROWTH.items():
        added = max(after - before for before, after in (row["growth"][name] for row in CHAOS.rows()))
        yield Target(f"faults of all kinds: added {name} of a worker", allowed, added, at_most=True)


TEXTS = {"kills": kills, "member_changes": member_changes, "chaos": chaos}
SOURCES = {"kills": [KILLS], "member_changes": [MEMBER_CHANGES], "chaos": [CHAOS]}
PLOTS = {}
