"""Replaces the state of a plan: by a `State`, or by the state with which the plan begins. `PlanRunner` calls this."""

from __future__ import annotations

import torch

from relaxc.kinds import ControlKind, OperationKind, Stage
from relaxc.manifest import BodyPlan, Manifest
from relaxc.protocol.scalar_expressions import names
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.model.parameters import copy_into_weights
from relaxc.training.state.counters import load_counters
from relaxc.training.state.entries import entries
from relaxc.training.state.state import OWN, WEIGHT, State


@torch.no_grad()
def load_state(state: State, scheduled: ScheduledPlan, connection: Connection) -> None:
    """Write a state that fits the connection, in which no iteration has started and no exchange is in flight.

    An entry for which `state` has no value of its size stays as it is.
    """
    programs = connection.programs
    values = state.values
    scales = state.below("delayed/")
    connection.reducer.restore(state.passes, [scales[f"{back}/scales"] for back in range(len(scales))])
    copy_into_weights(state.below(WEIGHT), scheduled.parameters)
    for entry in entries(connection):
        if (value := values.get(entry.key)) is not None and value.numel() == entry.elements:
            entry.view.copy_(value if entry.scale == 1 else value * entry.scale)
    load_counters(state, programs)
    for result in programs.result_buckets:
        keys = [OWN + parameter.name for parameter in result.bucket.members]
        if keys[0] in values:
            result.load(torch.cat([values[key] for key in keys]))
    for each in programs.per_optimizer:
        each.result.is_due = any(result.is_shown for result in each.result.buckets)


@torch.no_grad()
def reset_state(scheduled: ScheduledPlan, connection: Connection, in_backward: bool) -> None:
    """Drop the exchanges in flight, clear the residuals, and start all states from the weights in the model.

    If the plan `can_restart_alone`, it keeps its counters, and nothing is sent. Otherwise all workers must call this.
    """
    programs = connection.programs
    keeps_counters = can_restart_alone(scheduled.manifest)
    if not in_backward:  # in a backward pass, the gradient exchange already has gradients of the new weights
        connection.reducer.restore(connection.reducer.iterations, [])
    programs.discard_iteration(keeps_counters)
    for entry in entries(connection):
        is_in_use = in_backward and entry.bucket.holds_gradients
        if (entry.is_residual or entry.buffer.kind == "state") and not is_in_use:
            entry.view.zero_()
    for optimizer_programs in programs.per_optimizer:
        optimizer_programs.initialize(keeps_counters)


def drop_own_updates(connection: Connection) -> bool:
    """Replace this worker's own weights by the result in the model, and return whether the plan has such weights.

    The own weights are private, so no other worker needs to know.
    """
    results = [result for result in connection.programs.result_buckets if result.is_shown and not result.plan.is_lead]
    weights = [source.local.data for result in results for source in result.bucket.sources.values()]
    values = [weight.to("cpu", copy=True) for weight in weights]
    with connection.programs.own_weights(keep_replicated=True):
        for weight, value in zip(weights, values, strict=True):
            weight.copy_(value)
    return bool(results)


def can_restart_alone(manifest: Manifest) -> bool:
    """Whether a worker can start anew and keep its counters, so that it sends the messages that the others expect.

    This is not possible if a program has a warm-up, or if its states describe the weights of other workers.
    """
    return all(map(_can_restart_alone, manifest.bodies))


def _can_restart_alone(body: BodyPlan) -> bool:
    if (program := body.program) is None:
        return True
    has_states = program.states or any(exchange.codec and exchange.codec.states for exchange in body.exchanges)
    delayed_blocks = {step.block for step in program.control if step.kind == ControlKind.APPLY}
    numbers = [number for kernel in program.fused_kernels for number in kernel.numbers]
    numbers += [number for path in program.paths for _, number in path.numbers]
    return not (
        (has_states and body.replication != "replicated" and body.result is None)
        or any(transfer.asynchronous or transfer.block in delayed_blocks for transfer in program.transfers)
        or any(o.kind == OperationKind.START for path in program.paths for o in path.stage(Stage.START))
        or any(step.kind == ControlKind.PHASE for step in program.control)
        or any(names(step.value) - {"workers"} for step in program.control if step.kind == ControlKind.EVERY)
        or any("t" in names(number) for number in numbers)
    )
