"""Liveness sockets for tests in which one process plays several workers."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from relaxc.runtime.detection.liveness import LivenessSocket

T = TypeVar("T")


def silent_socket() -> LivenessSocket:
    """A socket that accepts connections and never answers, like the socket of a stopped process."""
    return LivenessSocket()


def answering_socket() -> LivenessSocket:
    made = LivenessSocket()
    made.start()
    return made


def until(condition: Callable[[], T]) -> T:
    """Return the first result of `condition` that is true."""
    end = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < end
        time.sleep(0.05)
    return result
