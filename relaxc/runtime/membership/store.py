"""Wraps the TCPStore for a membership: adds timeouts, a log for each view, and a store for the process groups."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import msgspec
from torch._C._distributed_c10d import Store, TCPStore  # not exported to type checkers

from relaxc.errors import ExchangeError
from relaxc.runtime.membership.protocol import Ready, Record
from relaxc.runtime.membership.view import View

POLL_INTERVAL = 0.02
"""Seconds."""

RUN_FINISHED = "finished"
"""The key that exists when all members that were not lost have called detach()."""

T = TypeVar("T")


def serve(port: int, listener: socket.socket | None = None) -> TCPStore:
    """A store that lasts as long as the returned object. Raises RuntimeError if the port is taken.

    A TCPStore listens on all addresses, unless it takes over a `listener`.
    """
    host, port = ("0.0.0.0", port) if listener is None else listener.getsockname()[:2]
    descriptor = None if listener is None else listener.detach()
    return TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)


def call_with_timeout(seconds: float, call: Callable[..., T], *arguments: Any) -> T:
    """Return `call(*arguments)`, a call of the store. Raises ExchangeError RX0604 if it fails or takes longer.

    torch's own calls wait forever if the host of the store has lost its network, and ignore Ctrl-C.
    """
    results: SimpleQueue[tuple[T | None, Exception | None]] = SimpleQueue()

    def run() -> None:
        try:
            results.put((call(*arguments), None))
        except Exception as error:  # noqa: BLE001 - raised below
            results.put((None, error))

    threading.Thread(target=run, name="store call", daemon=True).start()
    try:
        result, error = results.get(timeout=seconds)
    except Empty:
        result, error = None, TimeoutError(f"no answer within {seconds:g} s")
    if error is not None:
        reason = (str(error).strip().splitlines() or ["no details"])[0][:200]
        raise ExchangeError(
            "RX0604", f"the connection to the store of the membership was lost ({reason})",
            "start its host and all workers again; they continue from the last checkpoint",
        ) from error  # fmt: skip
    return result  # type: ignore[return-value]


class RunStore:
    """The keys of a run: a log for each view, and a few values."""

    def __init__(self, store: Any, timeout: float) -> None:
        """`store`: a TCPStore or a part of it. `timeout`: seconds after which a call raises ExchangeError RX0604."""
        self.store, self._timeout = store, timeout

    def append(self, view: int, record: Record) -> None:
        call_with_timeout(self._timeout, self._append, view, record)

    def _append(self, view: int, record: Record) -> None:
        self.store.append(f"log/{view}", msgspec.json.encode(record).decode() + "\n")
        if not isinstance(record, Ready):
            self.store.set(f"ended/{view}", "1")

    def read_log(self, view: int) -> list[Record]:
        return [msgspec.json.decode(line, type=Record) for line in self.get(f"log/{view}").splitlines()]

    def has_ended(self, view: int) -> bool:
        """Whether the log has records that end the view. Sends less than `read_log`."""
        return bool(call_with_timeout(self._timeout, self.store.check, [f"ended/{view}"]))

    def last_view(self) -> View:
        """Return the last published view, or view 0 if there is none. A newer view may already have begun."""
        text = self.get("view")
        return msgspec.json.decode(text, type=View) if text else View(0)

    def begin(self, view: View) -> None:
        """Publish a view, so that processes that join find the run."""
        self.set("view", msgspec.json.encode(view).decode())

    def read_iteration(self) -> int:
        """How many iterations the run has finished, as of about a second ago."""
        return int(self.get("iteration") or 0)

    def get(self, key: str) -> bytes:
        """The value of `key`, or nothing."""
        return call_with_timeout(self._timeout, lambda: self.store.get(key) if self.store.check([key]) else b"")

    def set(self, key: str, value: str) -> None:
        call_with_timeout(self._timeout, self.store.set, key, value)

    def set_default(self, key: str, value: str) -> str:
        """Set `key` if no worker has done so, and return its value."""
        return str(call_with_timeout(self._timeout, self.store.compare_set, key, "", value), "utf-8")


class ViewStore(Store):
    """The keys of one view, for torch.distributed. Every wait ends when the view does.

    So a member that fails while process groups connect doesn't block them until the timeout.
    """

    def __init__(self, store: Store, timeout: float, check_view: Callable[[], None]) -> None:
        """`check_view` is called many times while a worker waits, and raises an exception when the view has ended."""
        super().__init__()
        self._store, self._timeout, self._check_view = store, timeout, check_view

    def set(self, key: str, value: str) -> None:
        call_with_timeout(self._timeout, self._store.set, key, value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return call_with_timeout(self._timeout, self._store.get, key)

    def add(self, key: str, value: int) -> int:
        return call_with_timeout(self._timeout, self._store.add, key, value)

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        return call_with_timeout(self._timeout, self._store.compare_set, key, expected, desired)

    def check(self, keys: Sequence[str]) -> bool:
        self._check_view()
        return self._has(keys)

    def _has(self, keys: Sequence[str]) -> bool:
        return call_with_timeout(self._timeout, self._store.check, list(keys))

    def delete_key(self, key: str) -> bool:
        return call_with_timeout(self._timeout, self._store.delete_key, key)

    def num_keys(self) -> int:
        return call_with_timeout(self._timeout, self._store.num_keys)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        seconds = self._timeout if timeout is None else timeout.total_seconds()
        end = time.monotonic() + seconds
        while not self._has(keys):
            self._check_view()
            if time.monotonic() > end:
                raise RuntimeError(f"{', '.join(keys)} did not appear in the store within {seconds:g} s")
            time.sleep(POLL_INTERVAL)
