"""Connects a plan with the members of the next view, when a run begins, a worker has failed, or a process joins."""

from __future__ import annotations

from relaxc.errors import BuildError, ExchangeError
from relaxc.runtime.comm.failure import first_line
from relaxc.runtime.comm.objects import encode
from relaxc.runtime.comm.process_groups import CollectiveError
from relaxc.runtime.comm.view_monitor import LOST_WORKER_CODES
from relaxc.runtime.context import AttachContext
from relaxc.runtime.membership.end_of_run import CONNECTED, announce
from relaxc.runtime.membership.membership import Membership
from relaxc.runtime.setup.consistency import compare_with_run, record_run
from relaxc.runtime.setup.groups import join_workers
from relaxc.runtime.setup.steps import check_model, connect, prepare
from relaxc.runtime.setup.worker_counts import refuse_worker_counts
from relaxc.runtime.state.carried_state import CarriedState
from relaxc.runtime.state.state_transfer import copy_settings

MAX_FAILURES = 5
"""How often attach may fail again with the same members. A lost worker isn't the cause then."""


def join_run(context: AttachContext) -> list[str]:
    """Attach this process to a run that may have begun without it. Return warnings for the user.

    All steps that need no other worker come first, because the members wait while a process joins.
    """
    if context.group is not None:
        raise ExchangeError(
            "RX0607", "attach got a group and a membership, which makes its own groups", "leave out one of the two"
        )
    if isinstance(context.runtime, BuildError):
        raise context.runtime
    assert context.membership is not None
    messages = check_model(context)
    least = context.membership.min_workers
    refuse_worker_counts(context.compiled, least)
    prepare(context, 0, least)  # a mistake ends this process alone
    encode(copy_settings(context))  # refuses values that can't be sent to another worker
    compare_with_run(context, context.membership.store)
    messages += join_next_view(context, None)
    if context.groups.rank == 0:
        record_run(context, context.membership.store)
    return messages


def join_next_view(context: AttachContext, carried: CarriedState | None) -> list[str]:
    """Join the run, or go on with its next members. Return warnings for the user.

    `carried` is this worker's state from the previous view, or None if it lacks the state of the run. If a member fails
    meanwhile, the others start over with the view after it.

    Raise ExchangeError if the run can't continue, and the errors of attach.
    """
    membership = context.membership
    assert membership is not None
    members, failures = None, 0
    while True:
        membership.change((membership.iteration or None) if carried is None else context.progress.iterations)
        failures = failures + 1 if membership.view.members == members else 0
        members = membership.view.members
        try:
            context.groups = join_workers(context.compiled, None, context.timeout)
            membership.set_abort_callback(context.groups.abort)
            messages = prepare(context, context.groups.rank, context.groups.workers)
            connect(context, carried)
        except (CollectiveError, ExchangeError) as error:
            if isinstance(error, ExchangeError) and error.code not in LOST_WORKER_CODES:
                raise
            if failures == MAX_FAILURES:
                raise _not_connected(membership, error) from error
        else:
            membership.iteration = context.progress.iterations
            announce(membership, CONNECTED)
            return messages


def _not_connected(membership: Membership, error: Exception) -> ExchangeError:
    others = [member for rank, member in enumerate(membership.view.members) if rank != membership.rank]
    names = ", ".join(f"{member.name} ({member.process.host})" for member in others)
    return ExchangeError(
        "RX0652", f"this worker can't connect to all other members: {names} ({first_line(str(error))})",
        "let the workers reach each other on all ports, or set GLOO_SOCKET_IFNAME to the network interface",
    )  # fmt: skip
