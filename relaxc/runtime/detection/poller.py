"""A thread that calls a method again and again."""

from __future__ import annotations

import threading
from collections.abc import Callable
from weakref import WeakMethod

from relaxc.log import logger

RETRY_INTERVAL = 1.0
"""Seconds between an unexpected exception and the next call."""


class Poller:
    """Calls `poll`, which returns the seconds until the next call.

    `poll` is a bound method. The thread ends when the object of that method is freed.

    An exception of the class `ends_with` ends the thread too, and the owner must report `error`. Any other exception
    is logged, and `poll` is called again: its cause, such as a lack of file descriptors, may pass.
    """

    def __init__(self, name: str, poll: Callable[[], float], ends_with: type[Exception] | None = None) -> None:
        self.error: Exception | None = None
        """The exception that has ended the thread."""
        self._poll, self._stopped, self._woken = WeakMethod(poll), False, threading.Event()
        self._ends_with, self._logged = ends_with or (), set[type[Exception]]()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.start, self.wake, self.is_alive = self._thread.start, self._woken.set, self._thread.is_alive

    def stop(self, seconds: float = 1.0) -> None:
        """End the thread, and wait `seconds` for it at most, since a store may not answer. If a thread returns from a
        call of torch while the interpreter ends, the process aborts."""
        self._stopped = True
        self.wake()
        if self.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(seconds)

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
