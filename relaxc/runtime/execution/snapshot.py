"""The host scalars and counters of a lockstep group, as they are before an iteration."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.schedule.control_flow import BlockCounters, DelayedEntry


@dataclass(frozen=True)
class GroupSnapshot:
    t: int
    scalars: Mapping[str, float]
    counters: BlockCounters
    captured: Mapping[tuple[int, int], Mapping[str, float]]


def take_snapshot(group: LockstepGroup) -> GroupSnapshot:
    """Called in every iteration, so it only copies."""
    counters = group.control.counts
    queues = {block: list(queue) for block, queue in counters.queues.items()}
    copied = BlockCounters(dict(counters.waited), dict(counters.reached), dict(counters.runs), queues)
    captured = {key: dict(scalars) for key, scalars in group.captured_scalars.items()}
    return GroupSnapshot(group.t, dict(group.scalars), copied, captured)


def flatten(snapshot: GroupSnapshot) -> dict[str, float]:
    """Return a snapshot as numbers by name, as a checkpoint stores it."""
    counters, entries = snapshot.counters, {"t": float(snapshot.t)}
    entries |= {f"number/{name}": value for name, value in snapshot.scalars.items()}
    for kind, values in (("waited", counters.waited), ("reached", counters.reached), ("runs", counters.runs)):
        entries |= {f"{kind}/{block}": float(value) for block, value in values.items()}
    for block, queue in counters.queues.items():
        for delayed in queue:
            entries |= {f"queue/{block}/{delayed.due}/{b}": float(r) for b, r in delayed.rounds.items()}
    for (block, t), captured in snapshot.captured.items():
        entries |= {f"captured/{block}/{t}/{name}": value for name, value in captured.items()}
    return entries


def restore(group: LockstepGroup, entries: Mapping[str, float]) -> None:
    """Set the scalars and counters of `group` to a result of `flatten`. Raises KeyError if a number is missing."""
    counters, queues = BlockCounters(), dict[int, dict[int, dict[int, int]]]()
    group.captured_scalars = {}
    for key, value in entries.items():
        kind, *rest = key.split("/")
        if kind == "queue":
            block, due, inner = map(int, rest)
            queues.setdefault(block, {}).setdefault(due, {})[inner] = int(value)
        elif kind == "captured":
            group.captured_scalars.setdefault((int(rest[0]), int(rest[1])), {})["/".join(rest[2:])] = value
        elif kind in ("waited", "reached", "runs"):
            getattr(counters, kind)[int(rest[0])] = int(value)
    counters.queues = {b: [DelayedEntry(due, rounds) for due, rounds in sorted(q.items())] for b, q in queues.items()}
    group.control.counts = counters
    group.t = int(entries["t"])
    group.scalars.update({name: entries[f"number/{name}"] for name in group.scalars})
