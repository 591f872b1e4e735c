"""detach() with a membership: a member stays until no other member needs it.

If another member has left out the last iteration, it needs the state of the leaving member, which then stays for one
more view. If another member has finished that iteration and trains on, it ends the view, and the leaving member can go.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from relaxc.errors import ExchangeError
from relaxc.runtime.detection.waits import WaitLog
from relaxc.runtime.membership.current_view import POLL_INTERVAL
from relaxc.runtime.membership.membership import Membership
from relaxc.runtime.membership.protocol import Tally
from relaxc.runtime.membership.verdicts import Timers


def announce_detach(membership: Membership) -> None:
    """Tell the members that this worker begins no further iteration, so that none of them waits for one."""
    if (agreement := membership.watcher.agreement) is not None:
        agreement.last_iteration, agreement.is_detaching = membership.iteration, True
        membership.watcher.poller.wake()


def finish(membership: Membership, change_view: Callable[[], None]) -> None:
    """Wait until no other member needs this worker, at most for the timeout. `change_view` joins the next view."""
    replica = membership.replica
    replica.any(False)  # all shards have finished

    def change_on_all_shards() -> None:
        replica.any(True)
        change_view()

    try:
        if replica.shard == 0:
            _wait_for_members(membership, change_on_all_shards)
        while replica.any(False):  # the other shards follow each change of shard 0, until it passes False too
            change_view()
    except ExchangeError as error:
        if error.code != "RX0651":  # RX0651: the member that needed this worker is lost, so the run has finished
            raise


def _wait_for_members(membership: Membership, change_view: Callable[[], None]) -> None:
    watcher, limits = membership.watcher, membership.limits
    started, timers, log = time.monotonic(), Timers(), WaitLog(f"rank {membership.rank}")
    own = membership.view.members[membership.rank].id
    assert watcher.agreement is not None
    watcher.agreement.is_done = True
    watcher.poller.wake()
    while time.monotonic() - started < limits.timeout:
        current, tally = membership.current, watcher.tally
        is_tally_current = tally.view == current.view
        if current.is_excluded or (is_tally_current and (tally.is_finished or own in tally.lost)):
            return
        if is_tally_current and any(member.id in tally.reports for member in current.view.members):
            change_view()
        elif timers.seconds("in vain", _waits_in_vain(membership, tally)) > limits.silent:
            return
        log.update("detach()", started, partial(_describe_awaited, tally))
        time.sleep(POLL_INTERVAL)


def _waits_in_vain(membership: Membership, tally: Tally) -> bool:
    """Whether the store is unavailable, or a member waits in a call that this worker won't make, like consensus()."""
    answers = (membership.tracker[m.process].answer for id, m in tally.present.items() if id not in tally.leaves)
    is_awaited = any(answer and answer.waits and answer.iteration >= membership.iteration for answer in answers)
    return is_awaited or membership.watcher.store.shared.is_unavailable(1.0)


def _describe_awaited(tally: Tally) -> str:
    return ", ".join(tally.view.describe(member) for id, member in tally.present.items() if id not in tally.done)
