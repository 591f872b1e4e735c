"""`relaxc doctor --store`: whether other workers can connect to this host. It needs neither torch nor the runtime.

`relaxc store` has a service that connects back to a host, so that the doctor can test the host's firewall. The service
listens on the port after the port of the store. A client at 10.0.0.2 connects, gets the line "relaxc sees 10.0.0.2",
and sends a port number such as 4711. The service then connects to 10.0.0.2:4711, so a client can't name a third host.
The new connection carries no data, and the service doesn't tell the client whether the connection has succeeded.
"""

import os
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from relaxc.cli.finding import Finding, Level
from relaxc.comm.network_interface import GLOO_INTERFACE, interface_addresses, listen_as_gloo, use_interface
from relaxc.errors import UsageError

TIMEOUT = 5.0
"""Seconds for each connection and each line."""
GREETING = "relaxc sees "

UNSET = "unset GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME, so that relaxc takes the interface that leads to the store"
TUNNEL = 'join all hosts with WireGuard or Tailscale, as the guide "Train over the internet" shows'


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens on `host`, which is all addresses if it is "::". Raises OSError."""
    if host == "::" and socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, backlog=socket.SOMAXCONN, dualstack_ipv6=True)
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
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


def examine_store(address: str) -> Iterator[Finding]:
    """Yield the findings about the store at `host:port`, this worker's address, and a connection to that address."""
    host, _, digits = address.rpartition(":")
    if not host or not digits.isdecimal() or not 0 < int(digits) < 65535:
        raise UsageError(f"{address!r} is no address of a store: write it as HOST:PORT")
    try:
        with socket.create_connection((host.strip("[]"), int(digits)), TIMEOUT) as connection:
            source, store = connection.getsockname()[0], connection.getpeername()[0]
    except OSError as error:
        help = "start `relaxc store` there; check its --bind and --port, the firewall, and the tunnel (`wg show`)"
        yield Finding("store", Level.MISSING, f"no connection to {address}: {error.strerror or error}", help)
        return
    yield Finding("store", Level.OK, f"{address} answers")
    use_interface(host.strip("[]"))
    with listen_as_gloo() as listener:
        own = _own_address(listener.getsockname()[0], source, store)
        yield own
        if own.level is not Level.MISSING:
            yield _incoming(listener, source, store, int(digits))


def _own_address(own: str, source: str, store: str) -> Finding:
    """Check the address `own`, on which a worker listens. `source` is the address from which it reaches `store`."""
    if (interface := os.environ.get(GLOO_INTERFACE, "").split(",")[0]) and not interface_addresses(interface):
        return Finding("address", Level.MISSING, f"the interface {interface} has no address", UNSET)
    if ip_address(store).is_loopback:
        help = "give the address under which the other hosts reach the store"
        return Finding("address", Level.WARN, f"{own}; a store on loopback says nothing about other hosts", help)
    if own != source:
        level = Level.MISSING if ip_address(own).is_loopback else Level.WARN
        return Finding("address", level, f"{own}, but the way to the store has {source}", UNSET)
    return Finding("address", Level.OK, f"a worker listens on {own}")


def _incoming(listener: socket.socket, source: str, store: str, port: int) -> Finding:
    """Check whether the store can connect to `listener`."""
    own = listener.getsockname()[0]
    try:
        answer = ask(store, port, listener)
    except OSError as error:
        return _without_call_back(own, source, store, f"port {port + 1} of the store: {error.strerror or error}")
    if answer.seen_as != own:
        detail = f"this host is behind NAT: the store sees {answer.seen_as}, not {own}"
        return Finding("incoming", Level.MISSING, detail, f"unless all workers are in this host's network, {TUNNEL}")
    if not answer.has_arrived:
        help = "let the firewall accept TCP connections from the other workers on all ports"
        return Finding("incoming", Level.MISSING, f"the store can't connect to {own}", help)
    if own == store:
        return Finding("incoming", Level.OK, "the store is on this host; run this command on the other hosts, too")
    return Finding("incoming", Level.OK, f"the store has connected to {own}")


def _without_call_back(own: str, source: str, store: str, reason: str) -> Finding:
    """Judge by the addresses alone, for a store that doesn't connect back, such as the store of torchrun."""
    if not ip_address(own).is_global and ip_address(store).is_global:
        detail = f"{own} is a private address, and the store has a public one"
        return Finding("incoming", Level.MISSING, detail, f"unless all workers are in this host's network, {TUNNEL}")
    if own != source:
        return Finding("incoming", Level.MISSING, f"no answer to {own} ({reason})", UNSET)
    help = "hold the store with `relaxc store`, and open the port after its own to the workers"
    return Finding("incoming", Level.WARN, f"not checked, since nobody calls back ({reason})", help)
