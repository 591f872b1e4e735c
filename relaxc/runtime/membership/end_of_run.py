"""Makes the members wait for each other at the end of a run.

A member that has left out its last iteration needs the state of a member that has finished. So finished members stay
for one more view, until all members of that view are connected.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from relaxc.runtime.membership.membership import Membership
from relaxc.runtime.membership.store import POLL_INTERVAL, RUN_FINISHED, call_with_timeout

FINISHED = "finished"
"""The event that a member has called detach()."""
CONNECTED = "connected"
"""The event that a member has the state of the run, and is ready to train in the current view."""


def announce(membership: Membership, event: str) -> None:
    """Tell the members of the current view that this worker has reached `event`."""
    call_with_timeout(
        membership.timeout.total_seconds(), membership.store.set, _key(membership, event, membership.rank), "1"
    )


def finish(membership: Membership, change_view: Callable[[], None]) -> None:
    """Wait until no other member needs this worker, at most for the timeout. `change_view` joins the next view."""
    seconds, awaited = membership.timeout.total_seconds(), FINISHED
    end = time.monotonic() + seconds
    announce(membership, FINISHED)
    while time.monotonic() < end:
        lost, waiting = membership.lost_and_waiting_ranks()
        keys = [_key(membership, awaited, rank) for rank in range(membership.workers) if rank not in lost]
        if not keys or call_with_timeout(seconds, membership.store.check, keys):
            if awaited == FINISHED:
                call_with_timeout(seconds, membership.store.set, RUN_FINISHED, "1")
            return
        if waiting:
            change_view()
            announce(membership, FINISHED)
            awaited = CONNECTED
        time.sleep(POLL_INTERVAL)


def _key(membership: Membership, event: str, rank: int) -> str:
    return f"{event}/{membership.view.number}/{rank}"
