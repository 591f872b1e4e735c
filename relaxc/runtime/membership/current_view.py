"""The view in which this worker trains, and that view's keys in the store."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from math import inf
from typing import Any, TypeVar

from torch._C._distributed_c10d import Store  # not exported to type checkers

from relaxc.runtime.membership.store_connection import StoreConnection, read
from relaxc.runtime.membership.view import View

POLL_INTERVAL = 0.02
"""Seconds."""
UNAVAILABLE_AFTER = 2.0
"""Seconds without an answer after which the store counts as unavailable."""

T = TypeVar("T")


class StaleViewError(RuntimeError):
    """The members are about to change, so that the keys of the current view are of no use any more."""


class CurrentView:
    """A view, and whether it has ended. Each view has its own object, which the training thread and the watcher use."""

    def __init__(self, view: View, connection: StoreConnection) -> None:
        """A view ends when its `connection` to the store is replaced, since the store may have lost the view's keys."""
        self.view, self.connection = view, connection
        self.has_ended = self.is_aborted = self.is_excluded = False
        self.last_iteration = inf
        """The view ends after this many iterations of the run, because a member leaves then."""
        self.last_exchange = inf
        """Exchanges of later iterations than this one fail, because a member has left by then.

        Unlike `last_iteration`, it is also set if fewer than `min_workers` would remain. The view then ends only when
        an exchange waits, so that a forward pass after the end of the loop doesn't wait for new members.
        """
        self.begun = 0
        """How many iterations of the run this worker has begun. 0 until its first iteration in this view."""
        self.abort_connections: Callable[[], None] | None = None
        """Set while a plan has connections to the members. Any thread may call the function."""

    def abort(self) -> None:
        """End the view on this worker, and make all waits for its members fail."""
        self.has_ended = self.is_aborted = True
        if (abort := self.abort_connections) is not None:
            self.abort_connections = None
            abort()


class ViewStore(Store):
    """The keys of one view, for torch.distributed and the plan. Calls wait while the store is unavailable.

    Every wait ends with StaleViewError when the view does. So a member that fails while process groups connect doesn't
    block them until the timeout.
    """

    def __init__(self, current: CurrentView, prefix: str, timeout: float, for_connecting: bool = True) -> None:
        """With `for_connecting`, waits fail when the view ends. Otherwise they fail only when it is aborted."""
        super().__init__()
        self._current, self._timeout, self._for_connecting = current, timeout, for_connecting
        self._prefix = f"view/{current.view.number}/{prefix}/"

    def is_unavailable(self) -> bool:
        return self._current.connection.is_unavailable(UNAVAILABLE_AFTER)

    def _call(self, function: Callable[[Any], T]) -> T:
        return self._current.connection.call(function, self._check_wait)

    def _check_wait(self, seconds: float) -> None:
        if (self._current.has_ended and self.is_unavailable()) or seconds > self._timeout:
            raise StaleViewError(f"the store was lost in view {self._current.view.number}")

    def _check_view(self) -> None:
        is_stale = self._current.has_ended if self._for_connecting else self._current.is_aborted
        if is_stale:
            raise StaleViewError(f"view {self._current.view.number} has ended")

    def set(self, key: str, value: str) -> None:
        self._call(lambda store: store.set(self._prefix + key, value))

    def get(self, key: str) -> bytes:
        while (value := self._call(lambda store: read(store, self._prefix + key))) is None:
            self.wait([key])
        return value

    def has_extended_api(self) -> bool:
        return True

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return self._call(lambda store: store.multi_get([self._prefix + key for key in keys]))

    def add(self, key: str, value: int) -> int:
        return int(self._call(lambda store: store.add(self._prefix + key, value)))

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        return bytes(self._call(lambda store: store.compare_set(self._prefix + key, expected, desired)))

    def check(self, keys: Sequence[str]) -> bool:
        self._check_view()
        return self._has(keys)

    def _has(self, keys: Sequence[str]) -> bool:
        return bool(self._call(lambda store: store.check([self._prefix + key for key in keys])))

    def delete_key(self, key: str) -> bool:
        return bool(self._call(lambda store: store.delete_key(self._prefix + key)))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        seconds = self._timeout if timeout is None else timeout.total_seconds()
        end = time.monotonic() + seconds
        while not self._has(keys):
            self._check_view()
            if time.monotonic() > end:
                raise RuntimeError(f"{', '.join(keys)} did not appear in the store within {seconds:g} s")
            time.sleep(POLL_INTERVAL)
