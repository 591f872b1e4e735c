"""Connects and closes plans in the background, so that no step waits for either."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from relaxc.training.comm.group_addresses import process_is_ending

T = TypeVar("T")

EXIT_TIMEOUT = 5.0
"""The seconds for which a process waits at its exit for a background call. A slower call is told to give up."""

_threads: list[threading.Thread] = []
"""The latest thread, which ends after all earlier threads."""


def in_background(call: Callable[[], T]) -> Future[T]:
    """Run `call` in a thread, after all earlier calls. So all processes connect their plans in the same order."""
    result = Future[T]()
    earlier = list(_threads)

    def run() -> None:
        for thread in earlier:
            thread.join()
        earlier.clear()
        try:
            result.set_result(call())
        except Exception as error:  # noqa: BLE001 - the future holds it
            result.set_exception(error)

    _threads[:] = [threading.Thread(target=run, name="relaxc choice", daemon=True)]
    _threads[0].start()
    return result


@atexit.register
def _wait_at_exit() -> None:
    """Wait for the background thread.

    Python ends a daemon thread that returns from a call of C++ during the exit, and this can abort the process.
    """
    for thread in _threads:
        thread.join(EXIT_TIMEOUT)
        if thread.is_alive():
            process_is_ending.set()
            thread.join(EXIT_TIMEOUT)
