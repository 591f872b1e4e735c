"""Free ports for a store that another process will open."""

import os
import socket
from collections import deque
from pathlib import Path

FIRST = 10_000
"""The lowest port to use. Lower ports are left to services."""
_reservations: deque[socket.socket] = deque()
MOST_RESERVATIONS = 64
"""Older ports are in use by now, or their test has ended."""


def free_port() -> int:
    """Return a port that is free, and that the system gives to no outgoing connection.

    A port that the system chooses could be taken by a connection of another test before the store is open. No
    other call gets the same port meanwhile, also in another process.
    """
    last = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    for _ in range(200):
        port = FIRST + int.from_bytes(os.urandom(4), "little") % (last - FIRST)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                _reserve(port)
            except OSError:
                continue
            return port
    raise RuntimeError(f"no free port in {FIRST}..{last}")


def _reserve(port: int) -> None:
    """Bind an abstract Unix socket that is named after the port. Raises OSError if the port is reserved already."""
    reservation = socket.socket(socket.AF_UNIX)
    _reservations.append(reservation)
    if len(_reservations) > MOST_RESERVATIONS:
        _reservations.popleft().close()
    reservation.bind(f"\0relaxc test port {port}")
