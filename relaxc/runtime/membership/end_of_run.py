"""Makes the members wait for each other at the end of a run.

A member that has left out its last iteration needs the state of a member that has finished. So finished members stay
for one more view, until all members of that view are connected.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial

from relaxc.runtime.detection.waits import WaitLog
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
    replica = membership.replica
    replica.any(False)  # all shards have finished

    def change_on_all_shards() -> None:
        replica.any(True)
        change_view()

    if replica.shard == 0:
        _wait_for_members(membership, change_on_all_shards)
    while replica.any(False):  # only shard 0 passes True, and only the other shards are here then
        change_view()


def _wait_for_members(membership: Membership, change_view: Callable[[], None]) -> None:
    seconds, awaited = membership.timeout.total_seconds(), FINISHED
    started, log = time.monotonic(), WaitLog(f"rank {membership.rank}")
    announce(membership, FINISHED)
    while time.monotonic() - started < seconds:
        lost, waiting = membership.lost_and_waiting_ranks()
        keys = {rank: _key(membership, awaited, rank) for rank in range(membership.workers) if rank not in lost}
        if not keys or call_with_timeout(seconds, membership.store.check, list(keys.values())):
            if awaited == FINISHED:
                call_with_timeout(seconds, membership.store.set, RUN_FINISHED, "1")
            return
        log.update("detach()", started, partial(_describe_absent, membership, keys))
        if waiting:
            change_view()
            announce(membership, FINISHED)
            awaited = CONNECTED
        time.sleep(POLL_INTERVAL)


def _describe_absent(membership: Membership, keys: Mapping[int, str]) -> str:
    has = partial(call_with_timeout, membership.timeout.total_seconds(), membership.store.check)
    return "rank " + ", ".join(str(rank) for rank, key in keys.items() if not has([key]))


def _key(membership: Membership, event: str, rank: int) -> str:
    return f"{event}/{membership.view.number}/{rank}"
