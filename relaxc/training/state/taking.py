"""Takes the `State` of a plan, in one of three ways. They differ in what becomes of the exchanges in flight."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import product
from typing import Any

import torch

from relaxc.kinds import OperationKind
from relaxc.manifest import Operand, ProgramPlan
from relaxc.protocol.parameters import Parameter
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.exchange import buffers
from relaxc.training.model.parameters import flat_view
from relaxc.training.state.counters import running_counters, stopped_counters
from relaxc.training.state.entries import Key, entries
from relaxc.training.state.state import NUMBER, OWN, UNSENT_GRADIENT, UNSENT_UPDATE, WEIGHT, State

IN_FLIGHT = ("saved", "buffer")
"""The kinds of entries that only exchanges in flight need."""
QUEUE = "/queue/"
CAPTURED = "/captured/"
"""A key that contains QUEUE or CAPTURED names a counter or a host scalar of a delayed exchange."""
LEADER_TAG = 18
"""No other message of the group `control` has this tag."""


# --- InFlight.KEEP


def take_kept(scheduled: ScheduledPlan, connection: Connection) -> State:
    """Wait for the synchronous exchanges, and return a copy of the state. Asynchronous rounds in flight are left out.

    The copy is in host memory, since a device may have no room for a second set of states.
    """
    programs = connection.programs
    connection.reducer.drain()
    programs.end_interrupted_steps()
    programs.complete()
    programs.drain()
    values: dict[str, Any] = {entry.key: entry.host_copy() for entry in entries(connection) if entry.elements}
    for result in programs.result_buckets:
        if result.is_shown:
            parts = zip(result.bucket.members, torch.split(result.own_weights(), result.sizes), strict=True)
            values |= {OWN + parameter.name: part.to("cpu", copy=True) for parameter, part in parts}
    values |= {f"delayed/{back}/scales": scales for back, scales in enumerate(connection.reducer.in_flight())}
    return State.of(scheduled, values | running_counters(programs), connection.reducer.iterations)


def own_weights_in_model(scheduled: ScheduledPlan, connection: Connection) -> dict[str, torch.Tensor]:
    """Return the keys `weight/` of a state: copies of the model's weights that differ between the workers."""
    results = [result for result in connection.programs.result_buckets if result.is_shown]
    shown = {parameter.number for result in results for parameter in result.bucket.members}
    return {
        WEIGHT + parameter.name: flat_view(weights).to("cpu", copy=True)
        for parameter, weights in zip(scheduled.parameters.parameters, scheduled.parameters.local, strict=True)
        if scheduled.bodies_by_name[parameter.name].replication != "replicated" and parameter.number not in shown
    }


# --- InFlight.FINISH


@torch.no_grad()
def take_finished(scheduled: ScheduledPlan, connection: Connection, owed: Mapping[str, torch.Tensor]) -> State:
    """Apply the rounds in flight, leave the result in the model, and return a state for another plan. Collective.

    Each worker then has unsent values, whose mean over the workers must still reach the result. This assumes that a
    plan's update is the change of `weight`. For example, two workers leave `late_updates`:

                                rank 0    rank 1
        the result              1.0       1.0       The states of the next plan start from this value.
        the own weights         1.3       0.9       They stay, so the next plan sends 0.3 and -0.1.
        the worker's residual   0.02      -0.01
        the owner's residual    0.03      none      It belongs to the mean, so it counts once for each of the 2 workers.
        the unsent update       0.08      -0.01

    Unsent gradients are the residuals, the delayed means that no step has applied, and `owed`, which has the unsent
    gradients of an earlier plan. Other states, such as an outer momentum, keep their values.
    """
    programs = connection.programs
    for optimizer_programs in programs.per_optimizer:
        optimizer_programs.finish_rounds()
    programs.drain()
    programs.hide_result()
    values: dict[str, Any] = own_weights_in_model(scheduled, connection)
    programs.show_result()
    for group in programs.lockstep_groups:  # A scalar that follows `lr` differs between the groups.
        members = [p.name for bucket in group.buckets for p in bucket.members]
        values |= {f"{NUMBER}{name}/{member}": value for name, value in group.scalars.items() for member in members}
    of_result = {name for result in programs.result_buckets for name in (result.plan.state, *result.plan.copies)}
    unsent = dict(owed)
    for entry in entries(connection):
        if entry.buffer.kind == "state" and entry.buffer.name not in of_result:
            values[entry.key] = entry.host_copy()
        elif entry.is_residual:
            total = _total(unsent, UNSENT_GRADIENT if entry.bucket.holds_gradients else UNSENT_UPDATE, entry.parameter)
            factor = entry.bucket.workers if entry.buffer.kind == "owner" else 1
            total[entry.first : entry.first + entry.elements].add_(entry.host_copy(), alpha=factor)
    _add_delayed_means(unsent, scheduled, connection)
    if scheduled.worker_hosts is not None:
        _copy_from_leader(unsent, scheduled.worker_hosts.local, connection.groups)
    return replace(State.of(scheduled, values | unsent), plan="")


def _total(unsent: dict[str, torch.Tensor], prefix: str, parameter: Parameter) -> torch.Tensor:
    key = prefix + parameter.name
    if key not in unsent:
        unsent[key] = torch.zeros(parameter.elements, dtype=buffers.real_type(parameter.dtype), device="cpu")
    return unsent[key]


def _add_delayed_means(unsent: dict[str, torch.Tensor], scheduled: ScheduledPlan, connection: Connection) -> None:
    for age, scales in enumerate(connection.reducer.in_flight(), start=1):
        for bucket in scheduled.schedule.gradient_buckets:
            if age > bucket.program.transfers[0].delay:
                continue
            for number, mean in connection.reducer.results(bucket.number, age).items():
                if mean.isfinite().all():  # A GradScaler would have skipped the step.
                    total = _total(unsent, UNSENT_GRADIENT, scheduled.parameters.parameters[number])
                    total.add_(flat_view(mean).cpu(), alpha=1 / float(scales[number]))


def _copy_from_leader(unsent: Mapping[str, torch.Tensor], host: list[int], groups: ProcessGroups) -> None:
    """Give all processes of a host the same values. Only the leader has the owner's residuals."""
    call, peers = (groups.control.send, host[1:]) if groups.rank == host[0] else (groups.control.recv, host[:1])
    for key, peer in product(sorted(unsent), peers):
        groups.collective(call, [unsent[key]], peer, LEADER_TAG, sent=0, peer=peer)


# --- InFlight.DROP


def take_dropped(scheduled: ScheduledPlan, connection: Connection) -> State:
    """Return the state of a connection that is never used again, and leave the own weights in the model.

    The engines must have stopped. Tensors may share the memory of the old buffers.
    """
    connection.programs.hide_result()
    if any(bucket.memory.on_demand for bucket in connection.buckets):
        _free_device(connection)
    kept = [entry for entry in entries(connection) if entry.buffer.kind not in IN_FLIGHT]
    values = {entry.key: entry.unscaled() for entry in kept} | stopped_counters(connection.programs)
    state = State.of(scheduled, values, connection.reducer.iterations)
    owned_from = {entry.key: entry.first for entry in kept if entry.buffer.kind == "owner"}
    return drop_rounds(replace(state, owned_from=owned_from), scheduled)


def _free_device(connection: Connection) -> None:
    """Make room for the buffers of the next connection, since a device may be too small for both."""
    connection.gradient_transfers.release_messages()
    connection.programs.transfers.release_messages()
    for bucket in connection.buckets:
        for buffer in bucket.memory.named():
            if buffer.temporary is None:
                buffers.move_to_host(buffer.flat.tensor)
            elif not bucket.bucket.holds_gradients or bucket.program.transfers[0].delay:  # else `.grad` may be a view
                buffers.release(buffer.flat.tensor)


def drop_rounds(state: State, scheduled: ScheduledPlan) -> State:
    """Return `state` without the exchanges in flight, and undo the start of their rounds.

    A state that starts as the weights is reset to the result. Any other state that the start has changed can't be
    restored, and sets `has_lost_a_round`. For example, in `relax updates` with a delay:

        Rank 0 has the result 10, `start` 10 and `weight` 7. It sends `start - weight` = 3, and sets `start` to 7.
        Rank 1 leaves, so the round is dropped. Rank 0 resets `start` to 10.
        Rank 0 trains on until `weight` is 5. Its next round sends 5, which includes the 3 that were dropped.
    """
    dropped = state.where(lambda key: not _is_in_flight(key))
    values = dropped.values
    has_lost_a_round = False
    queued = {Key(key).parameter for key in state.shared if QUEUE in key}
    for body in {id(body): body for name, body in scheduled.bodies_by_name.items() if name in queued}.values():
        changed = set() if body.program is None else states_changed_at_start(body.program)
        result = body.result
        if result is None or result.is_lead or not changed <= {*result.copies} - {result.state}:
            has_lost_a_round |= bool(changed)
            continue
        for parameter, of_parameter in scheduled.bodies_by_name.items():
            if of_parameter is body and (common := f"state/{result.state}/{parameter}") in values:
                values |= {f"state/{name}/{parameter}": values[common] for name in changed}
    return replace(dropped.updated(values), has_lost_a_round=has_lost_a_round)


def _is_in_flight(key: Key) -> bool:
    if key.kind == "control":
        return QUEUE in key.stem or CAPTURED in key.stem
    return key.kind in IN_FLIGHT or key.kind == "delayed"


def states_changed_at_start(program: ProgramPlan) -> set[str]:
    """Return the states that a program changes when it starts a mean or sum, before the mean or sum has arrived."""
    if any(transfer.exchange.topology is not None for transfer in program.transfers):
        return set()
    starting = (path for path in program.paths if program.starts_exchange(path))
    operations = (operation for path in starting for stage in path.stages.values() for operation in stage)
    kernels = (program.fused_kernels[o.number] for o in operations if o.kind == OperationKind.COMPUTE)
    written = {operand for kernel in kernels if not kernel.delayed_operands for operand in kernel.writes}
    return {state.name for state in program.states if Operand.state(state.name) in written}
