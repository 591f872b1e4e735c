"""Writes a `State` into the buffers of a plan, or resets them. Only `BaseWorker` calls these functions."""

import torch

from relaxc.model.parameters import copy_into_weights
from relaxc.worker.attach_results import Connection, ScheduledPlan
from relaxc.worker.state.counters import load_counters
from relaxc.worker.state.state import WEIGHT, State
from relaxc.worker.state.tensor_entries import entries


@torch.no_grad()
def load_state(state: State, scheduled: ScheduledPlan, connection: Connection) -> None:
    """Write a state that fits the connection, in which no iteration has started and no exchange is in flight.

    An entry for which `state` has no value of its size stays as it is.
    """
    programs = connection.programs
    values = state.values
    connection.gradients.passes = state.passes
    copy_into_weights(state.below(WEIGHT), scheduled.parameters)
    for entry in entries(connection):
        if (value := values.get(entry.key)) is not None and value.numel() == entry.elements:
            entry.view.copy_(value if entry.scale == 1 else value * entry.scale)
    connection.gradients.equilibration.load(values)
    load_counters(state, programs)


@torch.no_grad()
def reset_state(connection: Connection) -> None:
    """Clear the residuals, and start all states from the weights in the model. No exchange may be in flight.

    The scales of `equilibrate` stay, since they must be equal on all workers, and one worker may restart alone.
    """
    for entry in entries(connection):
        if entry.is_residual or entry.buffer.kind == "state":
            entry.view.zero_()
    for programs in connection.programs.per_optimizer:
        programs.initialize()
