"""Connects a plan with the members of the next view, when a run begins, a worker has failed, or a process joins."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import msgspec

from relaxc.elastic.handover import Handover
from relaxc.elastic.handover_messages import align_shards
from relaxc.elastic.membership import Membership
from relaxc.elastic.protocol import Progress
from relaxc.elastic.store import StaleViewError
from relaxc.errors import ExchangeError, WorkerLost
from relaxc.log import logger
from relaxc.manifest import ModelTrace
from relaxc.schedule.hosts import Placement
from relaxc.training.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.training.comm.collectives import encode
from relaxc.training.comm.failure import first_line
from relaxc.training.comm.group_addresses import lazy_gloo
from relaxc.training.comm.process_groups import CollectiveError, ProcessGroups
from relaxc.training.network_interface import REACH_EACH_OTHER
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.setup.consistency import run_facts
from relaxc.training.setup.hosts import hosts_of
from relaxc.training.setup.scheduling import TracesDifferError, refuse_worker_counts
from relaxc.training.setup.steps import connect, join_members, prepare
from relaxc.training.state.carried_state import CarriedState, carry_saved, collect
from relaxc.training.state.in_optimizer import forget_loads, loaded_entry

MAX_FAILURES = 3
"""How often connecting may fail again with the same members before a process without the state of the run ends.

A member with the state may repeat `workers - rank` more times, so that only one member ends at a time. For example,
ranks 0 and 1 have the state, and rank 2 is new. Rank 2 ends after 3 repetitions, rank 1 after 5, and rank 0 after 6.
"""


def join_run(checked: CheckedModel, options: AttachOptions, progress: Progress) -> tuple[ScheduledPlan, Connection]:
    """Attach this process to a run that may have begun without it.

    All steps that need no other worker come first, because the members wait while a process joins.

    If the script has loaded a checkpoint that is ahead of the run, all members take it over.
    """
    membership = options.membership
    assert membership is not None
    with membership.replica.together():
        refuse_worker_counts(checked.compiled, membership.min_workers)
        untraced = _with_trace(checked, ModelTrace(failure="a process with another trace may join too"))
        hosts = Placement.of_size(membership.min_workers, 1)
        scheduled = prepare(untraced, options, hosts)  # a mistake ends this process alone
        encode(checked.training.copy_settings())  # refuses values that can't be sent to another worker
    carried = _take_checkpoint(checked, scheduled, membership, progress)
    membership.facts = run_facts(checked, scheduled, options)
    return join_next_view(checked, options, progress, carried)


def _take_checkpoint(
    checked: CheckedModel, scheduled: ScheduledPlan, membership: Membership, progress: Progress
) -> CarriedState | None:
    """Continue from the iteration of a loaded optimizer, and return the plan's state in it, if any.

    Raises ExchangeError (RX0606) if the shards of this member have loaded different iterations.
    """
    saved = loaded_entry(checked.training.optimizers)
    forget_loads(checked.training.optimizers)
    if len(iterations := set(membership.replica.gather(saved["iterations"] if saved else 0))) > 1:
        message = f"the shards of this member have loaded the iterations {min(iterations)} and {max(iterations)}"
        raise ExchangeError("RX0606", message, "load the files of one step on all shards")
    if not saved:
        return None
    progress.take_over(Progress(saved["iterations"], asked=dict(saved["asked"])))
    membership.iteration = progress.iterations
    return carry_saved(saved, scheduled)


def join_next_view(
    checked: CheckedModel, options: AttachOptions, progress: Progress, carried: CarriedState | None
) -> tuple[ScheduledPlan, Connection]:
    """Join the run, or go on with its next members. `progress` becomes the progress of the run.

    `carried` is this worker's state from the previous view, or None if it lacks the state of the run. If a member fails
    meanwhile, the others start over with the view after it.

    Raises ExchangeError if the run can't continue, and the errors of attach.
    """
    assert options.membership is not None
    try:
        return _connect_in_next_view(checked, options, progress, carried)
    except BaseException as error:  # the members must not wait for this process, even if it lives on
        options.membership.close(f"it has ended with {first_line(str(error) or type(error).__name__)}")
        raise


def _connect_in_next_view(
    checked: CheckedModel, options: AttachOptions, progress: Progress, carried: CarriedState | None
) -> tuple[ScheduledPlan, Connection]:
    membership = options.membership
    assert membership is not None

    def connect_members(checked: CheckedModel, groups: ProcessGroups) -> tuple[ScheduledPlan, Connection]:
        scheduled = prepare(checked, options, hosts_of(groups))
        start_handover = partial(Handover, checked.training, scheduled, groups, membership, progress, carried)
        try:
            return scheduled, connect(checked, scheduled, options, groups, start_handover)
        except TracesDifferError as error:  # on all members, before the handover
            if groups.rank == 0 and carried is not None:  # otherwise attach logs it
                logger.info("%s", error.trace)
            return connect_members(_with_trace(checked, error.trace), groups)

    members, failures = None, 0
    while True:
        run = membership.current.view.run
        view = membership.change((membership.iteration or None) if carried is None else progress.iterations)
        if run and view.run != run:  # this worker had begun a second run in an empty store
            carried = None
            progress.last_result = (0, 0)
        failures = failures + 1 if membership.view.members == members else 0
        members = membership.view.members
        connection = None
        try:
            with membership.replica.together(), lazy_gloo():
                groups = join_members(checked.compiled, membership, options.timeout)
                membership.current.abort_connections = groups.abort
                scheduled, connection = connect_members(checked, groups)
        except (CollectiveError, StaleViewError, WorkerLost) as error:
            extra_attempts = 0 if carried is None else membership.workers - membership.rank
            if failures >= MAX_FAILURES + extra_attempts:
                raise _not_connected(membership, error) from error
            # If only another shard has failed, this shard has completed its handover.
            has_new_state = connection is not None and progress.iterations != membership.iteration
            if membership.replica.any(has_new_state and carried is None):
                membership.iteration = 0  # the weights that were loaded before attach are partly replaced
            if connection is not None and carried is not None and (has_new_state or not carried.is_loaded):
                carried = collect(scheduled, connection)
        else:
            align_shards(membership.replica, checked.training, progress, connection)
            membership.iteration = progress.iterations
            return scheduled, connection


def _with_trace(checked: CheckedModel, trace: ModelTrace) -> CheckedModel:
    return replace(checked, compiled=msgspec.structs.replace(checked.compiled, trace=trace))


def _not_connected(membership: Membership, error: Exception) -> ExchangeError:
    others = [member for rank, member in enumerate(membership.view.members) if rank != membership.rank]
    names = ", ".join(f"{member.name} ({member.process.host})" for member in others)
    message = f"this worker can't connect to all other members: {names} ({first_line(str(error))})"
    return ExchangeError("RX0652", message, REACH_EACH_OTHER)
