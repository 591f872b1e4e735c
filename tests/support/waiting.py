"""Waits for events, so that no test depends on the speed of the machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
HANG = 300
"""Seconds after which a wait counts as a hang. A healthy test stays far below this limit, also on a busy machine."""


def until(condition: Callable[[], T]) -> T:
    """Return the first result of `condition` that is true."""
    end = time.monotonic() + HANG
    while not (result := condition()):
        assert time.monotonic() < end, f"the condition has not held within {HANG} s"
        time.sleep(0.005)
    return result
