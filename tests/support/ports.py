"""Free ports for a store that another process will open."""

from __future__ import annotations

import os
import socket
from pathlib import Path

FIRST = 10_000
"""The lowest port to use. Lower ports are left to services."""


def free_port() -> int:
    """Return a port that is free, and that the system gives to no outgoing connection.

    A port that the system chooses could be taken by a connection of another test before the store is open.
    """
    last = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    for _ in range(200):
        port = FIRST + int.from_bytes(os.urandom(4), "little") % (last - FIRST)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise RuntimeError(f"no free port in {FIRST}..{last}")
