"""Keeps the TCP connections of this process alive, and reads their byte counters.

Gloo and NCCL expose no sockets, so the functions visit all file descriptors. They call libc directly: Python's `socket`
may change the blocking mode of a descriptor, and closing a duplicate would release the process's locks on a file.
"""

import ctypes
import os
import socket
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

KEEPALIVE = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 30, socket.TCP_KEEPCNT: 127}
"""A probe follows an idle minute. Only an hour without an answer ends a connection, so the run's timeouts decide."""
TCP_INFO, ESTABLISHED = struct.Struct("B119xQQ"), 1
"""The fields `state`, `bytes_acked` and `bytes_received` of Linux's tcp_info, and a state."""

_libc = ctypes.PyDLL(None)  # No call blocks, so it keeps the GIL.


def keep_alive() -> None:
    """Turn on TCP keepalive where it is off, since a firewall or a NAT forgets a connection that is idle."""
    for descriptor, _ in _connections():
        if not any(_read(_libc.getsockopt, 4, descriptor, socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
            for name, value in KEEPALIVE.items():
                _libc.setsockopt(descriptor, socket.IPPROTO_TCP, name, struct.pack("i", value), 4)
            _libc.setsockopt(descriptor, socket.SOL_SOCKET, socket.SO_KEEPALIVE, struct.pack("i", 1), 4)


def bytes_by_host() -> Counter[str]:
    """Return the bytes that the open connections have delivered, by the peer's address. This host has the key ""."""
    counts = Counter[str]()
    for descriptor, moved in _connections():
        peer, own = (_address(_read(call, 28, descriptor)) for call in (_libc.getpeername, _libc.getsockname))
        counts["" if peer == own or peer.startswith("127.") else peer] += moved
    return counts


def _connections() -> Iterator[tuple[int, int]]:
    """Yield the descriptor of each established TCP connection, and the bytes that it has sent and received."""
    with suppress(OSError):  # The listing needs a file descriptor too.
        for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
            info = _read(_libc.getsockopt, TCP_INFO.size, descriptor, socket.IPPROTO_TCP, socket.TCP_INFO)
            state, sent, received = TCP_INFO.unpack(info)
            if state == ESTABLISHED:
                yield descriptor, sent + received


def _read(call: ctypes._NamedFuncPointer, size: int, *arguments: int) -> bytes:
    """Return the `size` bytes that a call writes into its last arguments, or zeros if it fails."""
    value = ctypes.create_string_buffer(size)
    call(*arguments, value, ctypes.byref(ctypes.c_uint(size)))
    return value.raw


def _address(sockaddr: bytes) -> str:
    if struct.unpack_from("H", sockaddr)[0] == socket.AF_INET:
        return socket.inet_ntop(socket.AF_INET, sockaddr[4:8])
    return socket.inet_ntop(socket.AF_INET6, sockaddr[8:24]).removeprefix("::ffff:")
