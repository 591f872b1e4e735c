"""The service by which `relaxc store` connects back to a host, so that `relaxc doctor --store` can test its firewall.

The service listens on the port after the port of the store. It tells a client the address from which the client has
connected, reads a port number, and connects to that port of the same address. So a client can't name a third host. The
new connection carries no data, and the client isn't told whether it has succeeded.
"""

from __future__ import annotations

import select
import socket
import threading
from contextlib import suppress
from typing import NamedTuple

TIMEOUT = 5.0
"""Seconds for each connection and each line."""
GREETING = "relaxc sees "


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens on `host`, or on all addresses if it is empty. Raises OSError."""
    if not host and socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, backlog=socket.SOMAXCONN, dualstack_ipv6=True)
    family, _, _, _, address = socket.getaddrinfo(host or "0.0.0.0", port, type=socket.SOCK_STREAM)[0]
    return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)


def serve(host: str, store_port: int) -> socket.socket:
    """Answer questions in a thread, until the returned socket is shut down. Raises OSError if the port is taken."""
    listener = listen(host, store_port + 1)
    threading.Thread(target=_accept, args=(listener,), name="relaxc call back", daemon=True).start()
    return listener


def _accept(listener: socket.socket) -> None:
    """Answer one client at a time, so that strangers can't use up the threads or the files of the store."""
    with suppress(OSError):
        while True:
            connection, address = listener.accept()
            with connection, suppress(OSError, ValueError, OverflowError):
                _answer(connection, address[0].removeprefix("::ffff:"))


def _answer(connection: socket.socket, host: str) -> None:
    connection.settimeout(TIMEOUT)
    connection.sendall(f"{GREETING}{host}\n".encode())
    socket.create_connection((host, int(_read_line(connection))), TIMEOUT).close()


class CallBack(NamedTuple):
    seen_as: str
    """The client's address as the service sees it. Behind NAT it differs from the client's own address."""
    has_arrived: bool
    """Whether the service could connect to the client."""


def ask(host: str, store_port: int, listener: socket.socket) -> CallBack:
    """Ask the store at `host` to connect to `listener`. Raises OSError if the service doesn't answer."""
    own, port = listener.getsockname()[:2]
    with socket.create_connection((host, store_port + 1), TIMEOUT, source_address=(own, 0)) as connection:
        connection.settimeout(4 * TIMEOUT)  # other hosts may be asking, too
        greeting = _read_line(connection)
        if not greeting.startswith(GREETING):
            raise OSError("another program has answered")
        seen_as = greeting.removeprefix(GREETING)
        if seen_as != own:  # the service would connect to a NAT router
            return CallBack(seen_as, False)
        connection.sendall(f"{port}\n".encode())
        select.select([listener, connection], [], [], 2 * TIMEOUT)  # the service hangs up after its attempt
        return CallBack(seen_as, bool(select.select([listener], [], [], 0.5)[0]))


def _read_line(connection: socket.socket) -> str:
    with connection.makefile("rb") as lines:
        return lines.readline(100).decode("ascii", "replace").strip()
