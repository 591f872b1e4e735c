"""Notices that the members of a run are about to change, while this worker waits for an exchange."""

from __future__ import annotations

import time
from typing import NoReturn

from relaxc.errors import WorkerLost
from relaxc.runtime.comm.failure import FailureMonitor, first_line
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.membership.current_view import StaleViewError
from relaxc.runtime.membership.membership import Membership

GRACE = 0.5
"""Seconds that a pending exchange may still take after the view has ended, for example because a process joins."""


class ViewMonitor(FailureMonitor):
    """Raises WorkerLost if an exchange fails or the members change. `view_ended` is True from then on."""

    _survivable = (WorkerLost, StaleViewError)

    def __init__(self, groups: ProcessGroups, membership: Membership) -> None:
        super().__init__(groups)
        self._membership, self._change_seen = membership, 0.0

    def start(self) -> None:
        """The membership's watcher writes and reads the verdicts, in the log of the view."""
        self._detector.call = ""

    def share_end_of_view(self) -> None:
        if self._membership.replica.any(self.view_ended):
            self.end_view("it has ended on another shard")

    def raise_if_failed(self) -> None:
        super().raise_if_failed()
        current = self._membership.current
        if not current.has_ended and current.begun <= current.last_exchange:
            self._change_seen = 0.0
        elif not self._change_seen:
            self._change_seen = time.monotonic()
        elif time.monotonic() - self._change_seen > GRACE:
            self.on_failure(-1, -1, -1, "the view has ended")

    def on_failure(self, _iteration: int, _bucket: int, _peer: int, error: str) -> NoReturn:
        self.end_view(first_line(error))
        message = f"rank {self._rank}: a worker was lost or wants to join during an exchange ({first_line(error)})"
        raise WorkerLost("RX0603", message, "call it again after the next iteration, in which all members take part")

    def on_backward_exception(self, iteration: int) -> None:
        """The user's exception ends this worker, which the others notice."""
