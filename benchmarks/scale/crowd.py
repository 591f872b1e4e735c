"""Lets many forked ranks share two cores, and counts what each rank uses.

The counts are the kernel's counters of each TCP socket, so they include the calls of C++ code and Gloo's headers.
"""

import ctypes
import importlib
import os
import pkgutil
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

from benchmarks.support.workers import FORK
from relaxc.build.runtime_library import load_runtime

SET_TIMER_SLACK, TIMER_SLACK_NS = 29, 50_000_000
"""The thread of each Gloo group wakes 100 times a second. With this option of prctl, each timer may be 50 ms late."""
SLOWER_POLLS = {
    "relaxc.comm.failure_detector.ASK_AFTER": 600.0,
    "relaxc.comm.failure_detector.INTERVAL": 2.0,
    "relaxc.comm.failure.POLL_INTERVAL": 5.0,
    "relaxc.comm.rendezvous.POLL_INTERVAL": 0.5,
    "relaxc.autotune.reports.LONGEST_PAUSE": 1.0,
    "relaxc.worker.asynchronous.barrier.POLL_INTERVAL": 0.5,
}
"""A rank with a hundredth of a core would spend all its time on these polls. Each value is in seconds."""
SEGMENTS_AT, SENT_BYTES_AT, TCP_INFO_BYTES = 156, 200, 232
"""Offsets in Linux's `struct tcp_info`: of the sent segments with data, and of the sent bytes."""


def preload() -> None:
    """Import and run once what each rank needs, so that the forked ranks share this memory and time."""
    for package in ("attach", "autotune", "comm", "elastic", "worker", "integrations.ddp"):
        top = importlib.import_module(f"relaxc.{package}")
        for module in pkgutil.walk_packages(top.__path__, f"{top.__name__}."):
            importlib.import_module(module.name)
    torch.set_num_threads(1)
    load_runtime()
    layer = torch.nn.Linear(2, 2)
    layer(torch.ones(2)).sum().backward()
    torch.optim.SGD(layer.parameters(), lr=0.1).step()


@contextmanager
def crowded() -> Iterator[None]:
    """Prepare this process for forking many ranks."""
    preload()
    prctl = ctypes.CDLL(None).prctl
    with ExitStack() as stack:
        for name, seconds in SLOWER_POLLS.items():
            stack.enter_context(patch(name, seconds))
        prctl(SET_TIMER_SLACK, ctypes.c_ulong(TIMER_SLACK_NS), 0, 0, 0)
        stack.callback(prctl, SET_TIMER_SLACK, ctypes.c_ulong(0), 0, 0, 0)  # 0 restores the default.
        yield


def socket_counts() -> Counter[str]:
    """Return the `sockets` to other ranks, and the `packets` and `bytes` sent over them."""
    counts, store_port = Counter[str](), int(os.environ["MASTER_PORT"])
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with suppress(OSError), _as_socket(descriptor) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO_BYTES)
            (sent,) = struct.unpack_from("I", info, SEGMENTS_AT)
            # Rank 0 also has the other ends of the store's clients.
            if store_port not in (connection.getpeername()[1], connection.getsockname()[1]):
                counts.update(sockets=1, packets=sent, bytes=struct.unpack_from("Q", info, SENT_BYTES_AT)[0])
    return counts


@contextmanager
def _as_socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a file descriptor, which stays open. Raises OSError if it is no socket."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


class Meter:
    """Counts between two moments at which all ranks stand still. Create it before the ranks are forked."""

    def __init__(self, workers: int, read: Callable[[], Counter[str]] = socket_counts) -> None:
        self._barrier, self._read = FORK.Barrier(workers), read

    def counts(self) -> Counter[str]:
        """Return the counts of this rank so far. Collective, but it sends nothing."""
        self._barrier.wait()
        counts = self._read()
        self._barrier.wait()
        return counts


def of_all_ranks(value: Any) -> list[Any]:
    """Return the `value` of each rank on rank 0, and an empty list on the other ranks. Collective."""
    values: list[Any] = [None] * dist.get_world_size() if dist.get_rank() == 0 else []
    dist.gather_object(value, values or None)
    return values
