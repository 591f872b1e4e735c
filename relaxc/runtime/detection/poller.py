"""A thread that calls a method again and again."""

from __future__ import annotations

import threading
from collections.abc import Callable
from weakref import WeakMethod


class Poller:
    """Calls `poll`, which returns the seconds until the next call.

    `poll` is a bound method. The thread ends when the object of that method is freed.
    """

    def __init__(self, name: str, poll: Callable[[], float]) -> None:
        self.error: Exception | None = None
        """The exception that has ended the thread."""
        self._poll, self._stopped, self._woken = WeakMethod(poll), False, threading.Event()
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
        try:
            while not self._stopped and (poll := self._poll()) is not None:
                pause, poll = poll(), None
                self._woken.wait(pause)
                self._woken.clear()
        except Exception as error:
            self.error = error
            if not isinstance(error, RuntimeError):  # a lost store is expected, and the object of `poll` reports it
                raise
