"""The host scalars and counters of programs in a checkpoint.

An iteration that has started, but not stepped, is not part of the state: it starts again.
"""

from __future__ import annotations

from relaxc.errors import ExchangeError
from relaxc.kinds import Stage
from relaxc.runtime.execution.lockstep_group import LockstepGroup
from relaxc.runtime.execution.optimizer_programs import OptimizerPrograms, Reached
from relaxc.runtime.execution.snapshot import flatten, take_snapshot
from relaxc.runtime.state.entries import values_of_rank
from relaxc.runtime.state.saved_state import SavedState, another_plan


def control_prefix(group: LockstepGroup) -> str:
    """The start of the keys of the host scalars and counters of a lockstep group."""
    first = min((p for bucket in group.buckets for p in bucket.members), key=lambda p: p.number)
    return f"control/{first.name}/"


def current_scalars(programs: OptimizerPrograms) -> list[dict[str, float]]:
    """The host scalars and counters of each lockstep group at the start of the iteration. An asynchronous round that
    has not been matched is started again."""
    if programs.reached is Reached.IDLE:
        all_scalars = [flatten(take_snapshot(group)) for group in programs.lockstep_groups]
    elif programs.reached is Reached.STARTED or not programs.has_work(Stage.BACKWARD):
        all_scalars = [flatten(snapshot) for snapshot in programs.snapshots]
    else:
        raise ExchangeError(
            "RX0615", "the program is in the middle of an iteration, between backward() and optimizer.step()",
            "call state_dict() after optimizer.step()",
        )  # fmt: skip
    for group, scalars in zip(programs.lockstep_groups, all_scalars, strict=True):
        for block, exchange in group.async_exchanges.items():
            work = exchange.in_flight
            scalars[f"runs/{block}"] = float(work.number if work is not None else exchange.next_round)
    return all_scalars


def saved_scalars(saved: SavedState, group: LockstepGroup) -> dict[str, float]:
    """Return the saved host scalars and counters of a lockstep group, by the stems of their keys."""
    start = control_prefix(group)
    of_group = {key: value for key, value in saved.state.items() if key.startswith(start)}
    scalars = values_of_rank(of_group, saved.find_rank(f"{start}t"))
    if missing := [name for name in group.scalars if f"{start}number/{name}" not in scalars]:
        raise another_plan(f"no host scalar {missing[0]}")
    return scalars
