"""The tables and the targets of runs with faults."""

from collections.abc import Iterator
from statistics import mean, median, stdev

from benchmarks.fault_tolerance.chaos.task import SILENT, TIMEOUT
from benchmarks.support.results import Results, Row
from benchmarks.support.tables import table
from benchmarks.support.targets import Target

KILLS, MEMBER_CHANGES, CHAOS = Results.of_scripts(__file__, "kills", "member_changes", "chaos/cases")
ALLOWED_GROWTH = {"threads": 2, "files": 2, "megabytes": 10}
"""The resources of a worker, and by how much each may grow in an hour."""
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


def fault_count(rows: list[Row]) -> int:
    return sum(len(pauses) for row in rows for pauses in row["pauses"].values())


def violations() -> int:
    return sum(len(row["violations"]) for row in CHAOS.rows())


def fraction_of_steps(hour: Row) -> float:
    with_faults, *without = hour["iterations"]
    return with_faults / mean(without)


def chaos() -> str:
    cases, hour = CHAOS.rows(hour=False), CHAOS.one(hour=True)
    kinds, (loss, *quiet) = {kind for row in cases for kind in row["pauses"]}, hour["losses"]
    pauses = ", ".join(f"{median(hour['pauses'][kind]):.1f} s at {name}" for kind, name in FAULTS.items())
    return (
        f"- {len(cases)} short runs, which cover each family of specs and a sharded model, had {fault_count(cases)} "
        f"faults of {len(kinds)} kinds. A run of `{hour['spec']}` had {fault_count([hour])} more in an hour. "
        f"The checks found {violations() or 'no'} violations.\n"
        f"- In the hour, the run made {100 * fraction_of_steps(hour):.1f} % of the steps of runs without faults. Its "
        f"held-out loss was {loss:.5f}, and theirs {min(quiet):.5f} to {max(quiet):.5f}.\n"
        f"- The median time between two steps was {pauses}."
    )


def targets() -> Iterator[Target]:
    ours, hour = KILLS.one(library="relaxc"), CHAOS.one(hour=True)
    yield Target("kills: median pause in seconds", 1.5, median(ours["pauses"]), at_most=True)
    yield Target("kills: distinct models at the end", 1, ours["distinct_models"], at_most=True)
    for row in MEMBER_CHANGES.rows():
        seconds = max(row["kill_seconds"], row["join_seconds"])
        yield Target(f"seconds for a kill or a join with {row['workers']} workers", 3, seconds, at_most=True)
    yield Target("faults of all kinds: violations", 0, violations(), at_most=True)
    for kind, name in FAULTS.items():
        beyond = median(hour["pauses"][kind]) - DETECTION_SECONDS[kind]
        yield Target(f"an hour of faults: median seconds to recover from {name}", 3, beyond, at_most=True)
    loss, *quiet = hour["losses"]
    yield Target("an hour of faults: held-out loss", mean(quiet) + 2 * stdev(quiet), loss, at_most=True)
    for name, (before, after) in hour["growth"].items():
        yield Target(f"an hour of faults: added {name} of a worker", ALLOWED_GROWTH[name], after - before, at_most=True)


TEXTS = {"kills": kills, "member_changes": member_changes, "chaos": chaos}
PLOTS = {}
