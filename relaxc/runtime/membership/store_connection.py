"""A connection to the store whose calls can be interrupted.

torch's own calls wait forever if the host of the store has lost its network, and ignore Ctrl-C. So a thread makes them.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from queue import SimpleQueue
from typing import Any, TypeVar

from relaxc.runtime.comm.failure import first_line

WAIT_INTERVAL = 0.05
"""Seconds."""
ABSENT = b"\0absent"
"""No key has this value."""

T = TypeVar("T")


class StoreConnection:
    """Runs calls of a store in a thread, one after the other. No call completes after the first error."""

    def __init__(self, open_store: Callable[[], Any]) -> None:
        """Start the thread, which first calls `open_store`."""
        self.store: Any = None
        self.error: str | None = None
        self._busy_since: float | None = None
        self._calls: SimpleQueue[tuple[Callable[[Any], Any], Future[Any]] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, args=(open_store,), name="relaxc store", daemon=True)
        self._thread.start()

    def call(self, function: Callable[[Any], T], on_wait: Callable[[float], None]) -> T:
        """Return `function(store)`. `on_wait` is called with the seconds so far, and may raise an error to give up.

        Time in which this process was stopped is not counted.
        """
        result, seconds = Future[T](), 0.0
        if self.error is None:
            self._calls.put((function, result))
        else:
            on_wait(seconds)
        while wait([result], WAIT_INTERVAL).not_done:
            seconds += WAIT_INTERVAL
            on_wait(seconds)
        return result.result()

    def is_unavailable(self, seconds: float) -> bool:
        """Whether the connection is broken, or a call has had no answer for `seconds`."""
        since = self._busy_since
        return self.error is not None or (since is not None and time.monotonic() - since > seconds)

    def close(self, reason: str, seconds: float = 0.0) -> None:
        """End the thread after its current call, and wait `seconds` for it at most."""
        self.error = self.error or reason
        self._calls.put(None)
        self._thread.join(seconds)

    def _serve(self, open_store: Callable[[], Any]) -> None:
        try:
            self.store = open_store()
            while (call := self._calls.get()) is not None and self.error is None:
                self._busy_since = time.monotonic()
                call[1].set_result(call[0](self.store))
                self._busy_since = None
        except (RuntimeError, OSError) as error:
            self.error = self.error or first_line(str(error))
        finally:
            self.store = None


def read(store: Any, key: str) -> bytes | None:
    """Return the value of `key`, or None, in one round trip. `get` takes two, and would wait for a missing key."""
    value = bytes(store.compare_set(key, ABSENT, ABSENT))
    return None if value == ABSENT else value
