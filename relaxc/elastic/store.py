"""The keys of an elastic run in the TCPStore: the latest view, a log for each view, and the iteration count.

The store holds nothing that the members can't write again, and no value in it is trusted to be well-formed.
"""

import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from math import inf
from queue import SimpleQueue
from typing import Any

import msgspec

from relaxc.base.torch_compat.distributed import PrefixStore, Store, TCPStore
from relaxc.comm.failure import first_line
from relaxc.comm.process_groups import RecoverableStore
from relaxc.comm.store_reads import peek
from relaxc.elastic.protocol import Record, View

WAIT_INTERVAL = 0.05
"""Seconds between two checks whether a call has returned."""
POLL_INTERVAL = 0.02
"""Seconds between two checks whether a key or another state has changed."""
CONNECT_TIMEOUT = 2.0
"""Seconds to wait until the store's port accepts a connection."""
CALL_TIMEOUT = 10.0
"""Seconds without an answer after which a connection to the store is given up. Each new attempt waits twice as long."""
UNAVAILABLE_AFTER = 2.0
"""Seconds without an answer after which the store counts as unavailable."""
RECORDS = msgspec.json.Decoder(Record)


class StoreConnection:
    """Runs calls of a store in a thread, one after the other. No call completes after the first error.

    The thread is needed since torch's calls ignore Ctrl-C, and wait forever if the store's host has lost its network.
    """

    def __init__(self, open_store: Callable[[], Any]) -> None:
        """Start the thread, which first calls `open_store`."""
        self.store: Any = None
        self.error: str | None = None
        self._busy_since: float | None = None
        self._calls: SimpleQueue[tuple[Callable[[Any], Any], Future[Any]] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._serve, args=(open_store,), name="relaxc store", daemon=True)
        self._thread.start()

    def call[T](self, function: Callable[[Any], T], on_wait: Callable[[float], None]) -> T:
        """Return `function(store)`. `on_wait` is called with the seconds so far, and may raise an error to give up.

        Time in which this process was stopped is not counted.
        """
        result = Future[T]()
        seconds = 0.0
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


def serve(port: int, listener: socket.socket | None = None) -> TCPStore:
    """Start a store, which serves as long as the returned object exists. Raises RuntimeError if the port is taken.

    A TCPStore listens on all addresses, unless it takes over a `listener`.
    """
    host, port = ("0.0.0.0", port) if listener is None else listener.getsockname()[:2]
    descriptor = None if listener is None else listener.detach()
    return TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)


def require_checkpoint(server: Store, run: str) -> None:
    """Let only a worker with a checkpoint begin `run` in this store."""
    server.set(f"relaxc/{run}/resume", "1")


def open_store(host: str, port: int, run: str, timeout: timedelta) -> Store:
    """Connect to the keys of a run. Raises OSError at once if no store listens, where torch would retry and warn."""
    socket.create_connection((host, port), CONNECT_TIMEOUT).close()
    return PrefixStore(f"relaxc/{run}", TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout))


class StoreLostError(RuntimeError):
    """The connection to the store has failed. `RunStore.connect` makes a new one."""


class RunStore:
    """Reads and writes the keys of a run, for the watcher's thread. All calls may raise StoreLostError."""

    def __init__(self, open_store: Callable[[], Store]) -> None:
        self.shared = StoreConnection(open_store)
        """The connection for all other threads. It is replaced together with this object's own connection."""
        self.connected_at: float | None = None
        """When the connections were made, in seconds of the monotonic clock. None while there are none."""
        self.latency = inf
        """Half of the shortest round trip so far, in seconds."""
        self.error = "no answer"
        """Why the last connection has failed."""
        self.published: View | None = View(0)
        """The view that the store had when it was last asked. None if the value was malformed."""
        self._open_store = open_store
        self._own = StoreConnection(open_store)
        self._call_timeout = CALL_TIMEOUT
        self._published_text = b""
        self._is_closed = False

    def connect(self) -> None:
        """Make new connections unless the present ones work, and wait for them."""
        if self._own.error is not None and not self._is_closed:
            self.shared, self._own = StoreConnection(self._open_store), StoreConnection(self._open_store)
        for connection in (self._own, self.shared):
            connection.call(lambda _: None, self._check)
        self.connected_at = time.monotonic()
        self._call_timeout = CALL_TIMEOUT

    def close(self, seconds: float) -> None:
        """End the connections. Wait `seconds` at most for each call that is under way."""
        self._is_closed = True
        for connection in (self._own, self.shared):
            connection.close("the connection is closed", seconds)

    @property
    def is_unavailable(self) -> bool:
        return self.connected_at is None or self._own.is_unavailable(1.0)

    def call_shared[T](self, function: Callable[[Any], T], seconds: float) -> T:
        """Return `function(store)`, or raise StoreLostError after `seconds`. Any thread may call this method."""
        connection = self.shared

        def give_up(waited: float) -> None:
            if waited > seconds or connection.error is not None:
                raise StoreLostError(connection.error or "no answer")

        return connection.call(function, give_up)

    def _call[T](self, function: Callable[[Any], T]) -> T:
        self._check(0.0)
        return self._own.call(function, self._check)

    def _check(self, seconds: float) -> None:
        error = self._own.error or self.shared.error
        if error is None and seconds > self._call_timeout:
            error = f"no answer within {self._call_timeout:g} s"
            self._call_timeout = 2 * self._call_timeout
        if error is not None:
            self.error = error
            self.connected_at = None
            self._own.close(error)
            self.shared.close(error)
            raise StoreLostError(error)

    def get(self, key: str) -> bytes:
        """Return the value of `key`, or empty bytes if the key is missing."""
        started = time.monotonic()
        value = self._call(lambda store: peek(store, key))
        self.latency = min(self.latency, (time.monotonic() - started) / 2)
        return value or b""

    def set(self, key: str, value: bytes) -> None:
        self._call(lambda store: store.set(key, value))

    def delete(self, key: str) -> None:
        self._call(lambda store: store.delete_key(key))

    def list_keys(self) -> list[str]:
        return list(self._call(lambda store: store.list_keys()))

    def append(self, view: int, records: Sequence[Record]) -> None:
        """Append records to a log. They begin with a new line, since the line before them may be cut short."""
        lines = b"\n" + msgspec.json.Encoder().encode_lines(records)
        self._call(lambda store: store.append(f"log/{view}", lines))

    def read_view(self) -> None:
        """Update `published`. A newer view may already have been determined."""
        self._set_published(self.get("view"))

    def replace_view(self, view: View) -> None:
        """Publish `view`, unless another process has replaced `published` meanwhile. Update `published`."""
        old = self._published_text
        new = msgspec.json.encode(view)
        stored = self._call(lambda store: store.compare_set("view", old, new))
        is_missing = stored == old and old != new  # the store returns `old` for a missing key
        self._set_published(b"" if is_missing else stored)

    def _set_published(self, text: bytes) -> None:
        self._published_text = text
        try:
            self.published = msgspec.json.decode(text, type=View) if text else View(0)
        except msgspec.DecodeError, ValueError:
            self.published = None

    def read_iteration(self) -> int:
        """Return how many iterations the run had finished about a second ago.

        A malformed value counts as 1, since 0 would let new processes begin the run anew.
        """
        text = self.get("iteration") or b"0"
        return int(text) if text.isdigit() and len(text) < 19 else 1


def parse_log(text: bytes) -> tuple[list[Record], int]:
    """Return the records of a log, and the number of malformed lines. All workers skip the same lines."""
    records = []
    lines = text.split(b"\n")
    for line in filter(None, lines):
        with suppress(msgspec.DecodeError, ValueError):
            records.append(RECORDS.decode(line))
    return records, len(lines) - lines.count(b"") - len(records)


class StaleViewError(RuntimeError):
    """The members are about to change, so that the keys of the current view are of no use any more."""


class CurrentView:
    """A view, and whether it has ended. Each view has its own object, which the training thread and the watcher use."""

    def __init__(self, view: View, connection: StoreConnection) -> None:
        """A view ends when its `connection` to the store is replaced, since the store may have lost the view's keys."""
        self.view = view
        self.connection = connection
        self.has_ended = self.is_aborted = self.is_excluded = False
        self.last_iteration = inf
        """The view ends after this many iterations of the run, because a member leaves then."""
        self.last_exchange = inf
        """The last iteration whose exchanges can succeed, because a member leaves after it.

        Unlike `last_iteration`, it is also set if fewer than `min_workers` would remain. The view then ends only when
        an exchange waits, so that a forward pass after the end of the loop doesn't wait for new members.
        """
        self.begun = 0
        """How many iterations of the run this worker has begun. 0 until its first iteration in this view."""
        self.abort_connections: Callable[[], None] | None = None
        """Set while a plan has connections to the members. Any thread may call the function."""
        self.timeout: float | None = None
        """The `timeout` of attach in seconds, if it replaces the membership's timeout for waits in this view."""
        self.unreported_donor: int | None = None
        """The donor's rank, if bytes have arrived since this worker's last `Receiving` record."""
        self.state_sender: threading.Thread | None = None
        """The thread that sends this worker's state to new members, if this worker is the donor."""

    def abort(self) -> None:
        """End the view on this worker, and make all waits for its members fail."""
        self.has_ended = self.is_aborted = True
        if (abort := self.abort_connections) is not None:
            self.abort_connections = None
            abort()


class ViewStore(RecoverableStore):
    """The keys of one view, for torch.distributed and the plan. Calls wait while the store is unavailable.

    Every wait ends with StaleViewError when the view does. So a member that fails while process groups connect doesn't
    block them until the timeout.
    """

    def __init__(self, current: CurrentView, prefix: str, timeout: float, for_connecting: bool = True) -> None:
        """With `for_connecting`, waits fail when the view ends. Otherwise they fail only when the view is aborted."""
        super().__init__()
        self._current = current
        self._timeout = timeout
        self._for_connecting = for_connecting
        self._prefix = f"view/{current.view.number}/{prefix}/"

    def is_unavailable(self) -> bool:
        return self._current.connection.is_unavailable(UNAVAILABLE_AFTER)

    def raise_if_stale(self, error: Exception | None) -> None:
        if isinstance(
            error, StaleViewError | ValueError
        ):  # also for a malformed value, since the next view has new keys
            raise StaleViewError(str(error))

    def _call[T](self, function: Callable[[Any], T]) -> T:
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
        while (value := self._call(lambda store: peek(store, self._prefix + key))) is None:
            self.wait([key])
        return value

    def has_extended_api(self) -> bool:
        return True

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return list(self._call(lambda store: store.multi_get([self._prefix + key for key in keys])))

    def append(self, key: str, value: str) -> None:
        self._call(lambda store: store.append(self._prefix + key, value))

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
