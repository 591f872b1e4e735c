"""Makes the objects that save and load the state of an attached plan."""

from __future__ import annotations

from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.state.checkpoint import Checkpoint
from relaxc.runtime.state.program_state import ProgramState, scalar_keys
from relaxc.runtime.state.sharded_state import ShardedState


def checkpoint(scheduled: ScheduledPlan, connection: Connection) -> Checkpoint:
    schedule, programs = scheduled.schedule, None
    if connection.programs is not None:
        programs = ProgramState(scheduled.manifest, connection.programs, schedule.rank, schedule.workers)
    return Checkpoint(scheduled.manifest, schedule, scheduled.parameters.parameters, connection.gradients, programs)


def sharded_state(scheduled: ScheduledPlan, connection: Connection) -> ShardedState:
    scalars = scalar_keys(connection.programs) if connection.programs is not None else frozenset()
    return ShardedState(scheduled.parameters.parameters, connection.sources, scalars)
