"""The conditions that the rows of a run must meet in spite of all faults. Each function yields its violations."""

import itertools
import statistics
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence

from benchmarks.fault_tolerance.chaos.worker import Row

RESOURCES = ("threads", "files", "megabytes")


def _grouped(rows: Sequence[Row], key: Callable[[Row], Hashable]) -> list[list[Row]]:
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return list(groups.values())


def _place(row: Row) -> str:
    return f"view {row.view}, iteration {row.iteration}"


def iterations_grow(rows: Sequence[Row]) -> Iterator[str]:
    for own in _grouped(rows, lambda row: row.pid):
        for before, row in itertools.pairwise(own):
            if row.iteration < before.iteration:
                yield f"host {row.host} went back from iteration {before.iteration} to {_place(row)}"


def weights_are_finite(rows: Sequence[Row]) -> Iterator[str]:
    return (f"the weights of host {row.host} aren't finite in {_place(row)}" for row in rows if not row.finite)


def members_agree(rows: Sequence[Row]) -> Iterator[str]:
    for peers in _grouped(rows, lambda row: (row.attempt, row.view, row.iteration, row.shard)):
        if len({row.digest for row in peers}) > 1:
            yield f"the replicas differ in {_place(peers[0])}"
        if len({row.lr for row in peers}) > 1:
            yield f"the learning rates differ in {_place(peers[0])}"
        if len(peers) == peers[0].workers and abs(sum(row.balance for row in peers)) > 0.01:
            yield f"the states of choco don't add up in {_place(peers[0])}"


def shards_agree(rows: Sequence[Row]) -> Iterator[str]:
    """All shards of a member finish an iteration in the same view."""
    for shards in _grouped(rows, lambda row: (row.attempt, row.host, row.iteration)):
        views = [[row.view for row in own] for own in _grouped(shards, lambda row: row.shard)]
        if len(views) > 1 and not set.intersection(*map(set, views)):
            yield f"the shards of host {shards[0].host} finished iteration {shards[0].iteration} in the views {views}"


def violations(rows: Sequence[Row]) -> list[str]:
    """Return the first violation of each invariant, and the number of its further violations."""
    found = [list(check(rows)) for check in (iterations_grow, weights_are_finite, members_agree, shards_agree)]
    return [texts[0] + (f" (and {len(texts) - 1} more)" if texts[1:] else "") for texts in found if texts]


def growth(rows: Sequence[Row]) -> dict[str, tuple[float, float]]:
    """Return the threads, files and megabytes of the longest-lived process, in its second and in its last tenth.

    The values are medians, since a change of members needs more of each for a moment.
    """
    own = max(_grouped(rows, lambda row: row.pid), key=len)
    tenth = len(own) // 10
    parts = own[tenth : 2 * tenth], own[-tenth:]
    return {name: tuple(statistics.median(getattr(row, name) for row in part) for part in parts) for name in RESOURCES}


def is_healthy(rows: Sequence[Row], members: int, processes: set[int]) -> bool:
    """Return whether these processes are all members, have made the last three iterations together, and agree."""
    latest = [own[-3:] for own in _grouped([row for row in rows if row.pid in processes], lambda row: row.pid)]
    last = list(itertools.chain(*latest))
    return (
        len(last) == 3 * len(processes)
        and {(row.view, row.workers) for row in last} == {(last[0].view, members)}
        and not violations(last)
    )


def longest_pause(rows: Sequence[Row], start: float, end: float) -> float:
    """Return the longest time in seconds in which the run made no new iteration."""
    times, best = [start], -1
    for row in rows:
        if row.iteration > best:
            best = row.iteration
            times.append(row.time)
    return max(after - before for before, after in itertools.pairwise([*times, end]))
