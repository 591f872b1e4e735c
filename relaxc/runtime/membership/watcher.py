"""A thread that watches the current view, so that the training thread only has to read a flag.

It appends the verdicts of the failure detector to the log of the view, and so ends the view.
"""

from __future__ import annotations

import atexit
import os
import signal
import time
from collections.abc import Callable

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.runtime.detection.detector import FailureDetector
from relaxc.runtime.detection.poller import Poller
from relaxc.runtime.membership.protocol import Tally
from relaxc.runtime.membership.store import RunStore
from relaxc.runtime.membership.view import View

INTERVAL = 0.5
"""Seconds between two checks of the store. Each check also asks the next rank whether it is alive."""
EXIT_TIMEOUT = 2.0
"""Seconds to wait for a thread before the process ends."""


class StaleViewError(RuntimeError):
    """The members are about to change, so that they can't connect in the current view any more."""


class CurrentView:
    """A view, and whether it has ended. Each view has its own object, which two threads use."""

    def __init__(self, view: View) -> None:
        self.view, self.has_ended = view, False
        self.abort_connections: Callable[[], None] | None = None
        """Set while a plan has connections to the members."""

    def abort(self) -> None:
        """End the view on this worker, and make all waits for its members fail."""
        self.has_ended = True
        if (abort := self.abort_connections) is not None:
            self.abort_connections = None
            abort()

    def check(self) -> None:
        if self.has_ended:
            raise StaleViewError(f"view {self.view.number} has ended")


class Watcher:
    def __init__(self, store: RunStore, iteration: Callable[[], int]) -> None:
        """Start the thread. `iteration` returns how many iterations this worker has finished."""
        self._store, self._iteration, self._published = store, iteration, iteration()
        self._watched: tuple[CurrentView, FailureDetector] | None = None
        self._launcher = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None
        self._poller = Poller("membership", self._poll)
        self._poller.start()
        atexit.register(self.stop)

    def watch(self, current: CurrentView, detector: FailureDetector) -> None:
        """Watch a new view. `has_ended` becomes True when it ends."""
        self._watched = current, detector

    def stop(self) -> None:
        """End the thread. This also runs when the process ends without `Membership.close()`."""
        self._watched = None
        self._poller.stop(EXIT_TIMEOUT)

    def _poll(self) -> float:
        self._end_with_launcher()
        if (watched := self._watched) is not None:
            current, detector = watched
            if not current.has_ended or current.abort_connections is not None:
                try:
                    self._check(current, detector)
                except ExchangeError:  # the store is lost, which `change` then reports
                    current.abort()
        return INTERVAL

    def _check(self, current: CurrentView, detector: FailureDetector) -> None:
        """Write new verdicts, and find out whether the view has ended."""
        view = current.view
        # Ask even if no worker waits, as between two rounds of local steps, or while only a GPU waits for NCCL.
        detector.ask_soon([(detector.rank + 1) % len(view.members)])
        for verdict in detector.take_verdicts():
            self._store.append(view.number, verdict)
        if self._store.has_ended(view.number):
            current.has_ended = True
            tally = Tally(view, self._store.read_log(view.number))
            detector.lost = {rank: tally.lost[m.id] for rank, m in enumerate(view.members) if m.id in tally.lost}
            if tally.lacks_a_member:
                current.abort()
        if detector.rank == 0 and self._iteration() != self._published:
            self._published = self._iteration()
            self._store.set("iteration", str(self._published))

    def _end_with_launcher(self) -> None:
        """End this process if torchrun was killed. Nothing would restart it, and a new torchrun starts another one."""
        if self._launcher not in {None, os.getppid()}:
            logger.error("torchrun has ended, so this worker ends too")
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(10)  # for a handler of the user
            os.kill(os.getpid(), signal.SIGKILL)
