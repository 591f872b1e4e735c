"""Deletes the keys of past views, so that the store doesn't grow with each membership change."""

import re
import time

from relaxc.elastic.store import RunStore

KEPT_LOGS = 2
"""The logs of this many past views stay, since an excluded worker reads in its log why it was excluded."""
SECONDS_PER_CALL = 0.05
"""Each deletion takes a round trip. After this time, the watcher's thread goes on with its other work."""


class OldViews:
    """Finds the keys of past views once in each view, and deletes them bit by bit. Only rank 0 uses it."""

    def __init__(self, store: RunStore) -> None:
        self._store = store
        self._view = 0
        self._keys: list[str] = []

    def delete_some(self, view: int) -> None:
        """Delete some keys of the views before number `view`. Raises StoreLostError."""
        if view != self._view:
            self._keys = [key for key in self._store.list_keys() if _is_old(key, view)]
            self._view = view
        end = time.monotonic() + SECONDS_PER_CALL
        while self._keys and time.monotonic() < end:
            self._store.delete(self._keys.pop())


def _is_old(key: str, view: int) -> bool:
    if match := re.match(r"view/(\d{1,18})/", key):
        return int(match[1]) < view
    match = re.fullmatch(r"log/(\d{1,18})", key)
    return match is not None and int(match[1]) < view - KEPT_LOGS
