"""Waits for other workers, and the lines of the log about long waits."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from relaxc.log import logger

LONG_WAIT = 30.0
"""Seconds after which a wait is logged."""


@dataclass
class Wait:
    """This worker has waited for `ranks` since a time of the monotonic clock. `place` is, for example, `attach`."""

    place: str
    ranks: Collection[int]
    since: float = field(default_factory=time.monotonic)


class WaitLog:
    """Logs a wait after LONG_WAIT seconds, and again each time that its length has doubled."""

    def __init__(self, worker: str) -> None:
        self._worker = worker
        self._logged: dict[str, float] = {}

    def update(self, place: str, since: float, awaited: Callable[[], str]) -> None:
        """Call this method repeatedly during a wait. `awaited` returns the names of the awaited workers."""
        seconds = time.monotonic() - since
        if seconds < LONG_WAIT:
            self._logged.pop(place, None)
        elif seconds >= 2 * self._logged.get(place, 0.0):
            self._logged[place] = seconds
            logger.warning("%s has waited %.0f s in %s for %s", self._worker, seconds, place, awaited())
