"""`Poller`: a background thread that repeats a call, and ends with its owner or with the process."""

import atexit
import threading
from collections.abc import Callable
from weakref import WeakMethod, WeakSet, finalize

from relaxc.base.log import logger
from relaxc.base.process_exit import UncaughtErrors

RETRY_INTERVAL = 1.0
"""Seconds between an unexpected exception in a `Poller` and its next call."""
EXIT_TIMEOUT = 20.0
"""The longest time, in seconds, that Python waits at its exit for a thread that is in a call to the store."""


class Poller:
    """A thread that calls `poll` repeatedly. `poll` returns the seconds until the next call.

    `poll` is a bound method. The thread ends when the object of that method is freed.

    An exception of the class `ends_with` ends the thread too, and the owner must report `error`. Any other exception
    is logged, and `poll` is called again: its cause, such as a lack of file descriptors, may pass.
    """

    def __init__(self, name: str, poll: Callable[[], float], ends_with: type[Exception] | None = None) -> None:
        self.error: Exception | None = None
        """The exception that has ended the thread."""
        self._poll = WeakMethod(poll)
        self._stopped = False
        self._uncaught = UncaughtErrors()
        self._woken = threading.Event()
        self._ends_with = ends_with or ()
        self._logged: set[type[Exception]] = set()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.start = self._thread.start
        self.wake = self._woken.set
        self.is_alive = self._thread.is_alive
        _pollers.add(self)

    def stop(self, seconds: float = 1.0) -> None:
        """End the thread. The wait for its end is limited to `seconds`, since a store may not answer."""
        self._stopped = True
        self.wake()
        if self.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(seconds)
            if self.is_alive():
                _join_before_exit(self._thread, self._uncaught)

    def _run(self) -> None:
        while not self._stopped and (poll := self._poll()) is not None:
            try:
                pause = poll()
            except self._ends_with as error:
                self.error = error
                return
            except Exception as error:  # noqa: BLE001 - it is logged
                self._log_once(error)
                pause = RETRY_INTERVAL
            del poll  # its object may be freed during the pause
            self._woken.wait(pause)
            self._woken.clear()

    def _log_once(self, error: Exception) -> None:
        if not self._stopped and type(error) not in self._logged:
            self._logged.add(type(error))
            logger.warning("the thread `%s` has failed, and tries again: %r", self._thread.name, error)


def _stop_pollers() -> None:
    for poller in list(_pollers):
        poller.stop()


_pollers: WeakSet[Poller] = WeakSet()
# At exit, the newest finalizers run first. So this one follows those of all plans, which need their pollers.
finalize(Poller, _stop_pollers)


def _join_before_exit(thread: threading.Thread, uncaught: UncaughtErrors) -> None:
    """Make Python wait at its exit for a thread that is still in a call to the store.

    Such a call takes long if the latency is high.

    A thread that returns from torch while Python exits aborts the process, and a launcher takes that for a failed job.
    """

    def join() -> None:
        if not uncaught.has_new:  # A process that an exception ends has failed anyway.
            thread.join(EXIT_TIMEOUT)

    if threading.main_thread().is_alive():
        atexit.register(join)
    else:  # Python is running its exit functions, and would ignore a new one.
        join()
