"""Shares the step times of all workers through the store, so that the training loop never waits for them."""

from __future__ import annotations

import math
from contextlib import suppress

from relaxc.errors import ExchangeError
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.detection.poller import Poller

FIRST_PAUSE, PAUSE = 0.05, 0.5
"""Seconds between two reads of the store, before and after the times of all workers are known."""
WORKERS_PER_PAUSE = 8
"""Larger runs read less often, which limits the work of the store."""


class StepTimes:
    """A thread that writes `own` to the store, and reads the times of the other workers. Times are in seconds."""

    def __init__(self, groups: ProcessGroups) -> None:
        self.own: float | None = None
        self.fastest: float | None = None
        """The shortest time of the other workers, or None until each of them has written its time."""
        self._store, self._rank, self._workers = groups.store, groups.rank, groups.workers
        self._detector = groups.detector
        self.poller = Poller("relaxc pace", self._poll)
        self.poller.start()

    def _poll(self) -> float:
        if self.own is None:
            return FIRST_PAUSE
        # While the store is lost or has a bad record, the last pace holds.
        with suppress(RuntimeError, ExchangeError, ValueError):
            self._store.set(f"pace/{self._rank}", repr(self.own))
            self._read()
        return (FIRST_PAUSE if self.fastest is None else PAUSE) * max(1, self._workers / WORKERS_PER_PAUSE)

    def _read(self) -> None:
        keys = [f"pace/{r}" for r in range(self._workers) if r != self._rank and r not in self._detector.lost]
        if not keys:
            self.fastest = math.inf
        elif self._store.check(keys):
            self.fastest = min(seconds for seconds in map(float, self._store.multi_get(keys)) if seconds > 0)
