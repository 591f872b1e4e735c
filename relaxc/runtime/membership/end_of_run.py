"""detach() with a membership: a member stays until no other member needs it.

A member that has left out the last iteration needs the state of the leaver, which then stays for one more view. A
member that has finished that iteration and goes on needs nothing: it ends the view, and so releases the leaver.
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
        while replica.any(False):  # only shard 0 passes True, and only the other shards are here then
            change_view()
    except ExchangeError as error:
        if error.code != "RX0651":  # else the run has finished, since the member that needed this worker is lost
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
        is_read = tally.view == current.view
        if current.is_excluded or (is_read and (tally.is_finished or own in tally.lost)):
            return
        if is_read and any(member.id in tally.reports for member in current.view.members):
            change_view()
        elif timers.seconds("in vain", _waits_in_vain(membership, tally)) > limits.silent:
            return
        log.update("detach()", started, partial(_describe_awaited, tally))
        time.sleep(POLL_INTERVAL)


def _waits_in_vain(membership: Membership, tally: Tally) -> bool:
    """Whether the store is away, or a member waits in a call that this worker has not made, such as consensus()."""
    answers = (membership.tracker[m.process].answer for id, m in tally.present.items() if id not in tally.leaves)
    is_awaited = any(answer and answer.waits and answer.iteration >= membership.iteration for answer in answers)
    return is_awaited or membership.watcher.store.shared.is_away(1.0)


def _describe_awaited(tally: Tally) -> str:
    return ", ".join(tally.view.describe(member) for id, member in tally.present.items() if id not in tally.done)
