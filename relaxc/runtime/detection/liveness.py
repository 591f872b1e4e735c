"""Liveness sockets: whether the process of another worker still exists, and how far its loop has come.

Each worker listens on a port. A thread of the C++ runtime (runtime/binding/liveness_server.cpp) answers every
connection, and reads nothing from it. If the process has ended, its host refuses the connection at once.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import selectors
import socket
import time
from collections.abc import Collection
from contextlib import ExitStack
from enum import Enum
from functools import cache
from pathlib import Path
from typing import NamedTuple

from relaxc.build import native
from relaxc.runtime.detection.interface import listen_as_gloo

ANSWER_TIMEOUT = 1.0
"""Seconds. A process that is alive answers within milliseconds, also while it computes."""
HOST = "RELAXC_HOST"
"""The variable by which users say which processes are on one host."""
WAITS_FOR = 2.0
"""Seconds for which a process counts as waiting after `record_wait`."""


class Process(NamedTuple):
    """A process as other workers know it."""

    name: str
    """Random, so that a later process with the same port has another name."""
    host: str
    """The address of its liveness socket."""
    port: int
    machine: str = ""
    """Equal for the processes of one host."""

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


class Answer(NamedTuple):
    """The progress of a process."""

    iteration: int
    idle: float
    """The seconds since the last event of its training loop: a forward pass or a step."""
    waits: bool
    """Whether it waits for other workers."""
    stuck: float = 0.0
    """The seconds since the last event of its loop, or since its last wait for other workers if that is later."""


class NoAnswer(Enum):
    REFUSED = "the host has refused the connection, or another process has answered"
    SILENT = "the process is stopped, or its network is down"


class LivenessSocket:
    """A listening socket. Its address is known at once, but it answers only after `start`."""

    def __init__(self) -> None:
        listener = listen_as_gloo()
        listener.setblocking(True)
        self._process = Process(secrets.token_hex(8), *listener.getsockname()[:2])
        self.descriptor = listener.detach()  # it stays open until the process ends
        self._server: native.LivenessServer | None = None

    @property
    def process(self) -> Process:
        return self._process._replace(machine=machine())

    def start(self) -> None:
        """Let the C++ runtime answer. Further calls do nothing."""
        self._server = self._server or native.LivenessServer(self.descriptor, self.process.name)

    def record_event(self, iteration: int) -> None:
        if self._server is not None:
            self._server.record_event(iteration)

    def record_wait(self) -> None:
        if self._server is not None:
            self._server.record_wait()


def machine() -> str:
    """Return a name that is equal only for processes with the same Linux kernel and network namespace.

    Machines of one image may have equal host names, and emulated hosts differ only in their network namespaces.
    """
    if os.environ.get(HOST):
        return os.environ[HOST]
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}/{Path('/proc/self/ns/net').readlink()}"
    except OSError:
        return socket.gethostname()


@cache
def own_socket() -> LivenessSocket:
    """The liveness socket of this process."""
    return LivenessSocket()


def _forget() -> None:
    """Close the copy of the socket in a forked process. It would accept connections after its parent has ended."""
    if own_socket.cache_info().currsize:
        os.close(own_socket().descriptor)
        own_socket.cache_clear()


os.register_at_fork(after_in_child=_forget)


def ask(processes: Collection[Process], timeout: float = ANSWER_TIMEOUT) -> dict[Process, Answer | NoAnswer]:
    """Ask all `processes` at the same time, and wait `timeout` seconds at most."""
    replies: dict[Process, Answer | NoAnswer] = dict.fromkeys(processes, NoAnswer.SILENT)
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for process in processes:
            connection = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in process.host else socket.AF_INET))
            connection.setblocking(False)
            try:
                status = connection.connect_ex((process.host, process.port))
            except (OSError, OverflowError, TypeError):  # a malformed address from the store
                status = errno.ECONNREFUSED
            if status in {0, errno.EINPROGRESS}:
                selector.register(connection, selectors.EVENT_READ, (process, connection))
            elif status == errno.ECONNREFUSED:
                replies[process] = NoAnswer.REFUSED
        end, left = time.monotonic() + timeout, timeout
        while selector.get_map() and left > 0:
            left = end - time.monotonic()  # select once more after the end: this thread may have lacked the GIL
            for key, _ in selector.select(left):
                process, connection = key.data
                replies[process] = _read_answer(connection, process)
                selector.unregister(connection)
    return replies


def _read_answer(connection: socket.socket, process: Process) -> Answer | NoAnswer:
    try:
        text = connection.recv(128)
    except OSError as error:
        return NoAnswer.REFUSED if isinstance(error, ConnectionRefusedError) else NoAnswer.SILENT
    if match := re.fullmatch(rb"%b (\d+) (-?\d+) (-?\d+)" % re.escape(process.name.encode()), text):
        idle, since_wait = int(match[2]) / 1000, int(match[3]) / 1000
        return Answer(int(match[1]), idle, since_wait < WAITS_FOR, min(idle, since_wait))
    return NoAnswer.REFUSED if text else NoAnswer.SILENT
