"""Saves and restores the CPU scalars and counters of lockstep groups, which are the `control/` keys of a `State`."""

from collections.abc import Mapping

from relaxc.plan.enums import Stage
from relaxc.worker.execution.lockstep_group import LockstepGroup, flatten, restore, take_snapshot
from relaxc.worker.execution.optimizer_programs import Reached, within_iteration
from relaxc.worker.execution.plan_programs import PlanPrograms
from relaxc.worker.state.state import CONTROL, State


def control_prefix(group: LockstepGroup) -> str:
    """Return the start of the keys of a lockstep group's CPU scalars and counters."""
    first = min((p for bucket in group.buckets for p in bucket.members), key=lambda p: p.index)
    return f"{CONTROL}{first.name}/"


def with_prefix(group: LockstepGroup, counters: Mapping[str, float]) -> dict[str, float]:
    prefix = control_prefix(group)
    return {prefix + key: value for key, value in counters.items()}


def running_counters(programs: PlanPrograms) -> dict[str, float]:
    """Return the counters from the start of the current iteration. An unmatched asynchronous round starts again.

    Raises ExchangeError (RX0615) if the backward pass of this iteration has run a program.
    """
    values: dict[str, float] = {}
    for each in programs.per_optimizer:
        if each.reached is Reached.IDLE:
            snapshots = [take_snapshot(group) for group in each.lockstep_groups]
        elif each.reached is Reached.STARTED or not each.has_work(Stage.BACKWARD):
            snapshots = each.snapshots
        else:
            raise within_iteration("state_dict()")
        for group, snapshot in zip(each.lockstep_groups, snapshots, strict=True):
            counters = flatten(snapshot)
            for block, exchange in group.async_exchanges.items():
                work = exchange.in_flight
                counters[f"runs/{block}"] = float(work.number if work is not None else exchange.next_round)
            values |= with_prefix(group, counters)
    return values


def stopped_counters(programs: PlanPrograms) -> dict[str, float]:
    """Return the counters of programs that have stopped or not started. An interrupted iteration starts again.

    The rounds that the interrupted iteration has started count as in flight.
    """
    values: dict[str, float] = {}
    for each in programs.per_optimizer:
        for index, group in enumerate(each.lockstep_groups):
            counters = flatten(take_snapshot(group))
            if index < len(each.snapshots) and each.snapshots[index].t == group.t:
                queues = {key: value for key, value in counters.items() if "queue/" in key}
                counters = flatten(each.snapshots[index]) | queues
            for block, exchange in group.async_exchanges.items():
                counters[f"runs/{block}"] = float(exchange.next_round)
            values |= with_prefix(group, counters)
    return values


def load_counters(state: State, programs: PlanPrograms) -> None:
    """Set the counters of all lockstep groups. `state` must have counters for each group."""
    counters = state.where(lambda key: key.kind == "control")
    for group in programs.lockstep_groups:
        restore(group, {key: float(value) for key, value in counters.below(control_prefix(group)).items()})
        for block, exchange in group.async_exchanges.items():
            exchange.next_round = group.control.counts.runs.get(block, 0)
