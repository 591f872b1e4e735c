"""Reads the TCP keepalive of this process's connections, without relaxc's code."""

import socket
from contextlib import suppress
from pathlib import Path


def idle_seconds() -> list[int | None]:
    """Return for each established TCP connection the idle seconds before its first probe, or None if it sends none."""
    found = []
    for file in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # It is closed, or not a TCP socket.
            if str(file.readlink()).startswith("socket:"):
                with socket.fromfd(int(file.name), socket.AF_INET6, socket.SOCK_STREAM) as each:
                    if each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\1":
                        is_on = each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                        found.append(each.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) if is_on else None)
    return found
