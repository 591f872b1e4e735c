"""Measures the bandwidth and the latency between hosts over Gloo, for `relaxc doctor --network`.

The first process of each host measures, with one peer and in one direction at a time. Otherwise a slow uplink would
delay the acknowledgements of the other direction. The measurement needs no C++ runtime.
"""

import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from time import perf_counter
from typing import NamedTuple

import msgspec
import numpy as np
import torch
import torch.distributed as dist

from relaxc.comm.group_addresses import connect
from relaxc.comm.open_files import make_room_for_groups
from relaxc.comm.process_groups import ADDRESSES, make_gloo_group
from relaxc.comm.rendezvous import Rendezvous, find_interface, first_line, gather_in_store, meet

TIMEOUT = timedelta(minutes=2)
CONNECTIONS = 8
"""One TCP connection can't fill a very fast link, and may need many seconds to fill a long one."""
ROUND_TRIPS, MIN_SECONDS, MAX_SECONDS = 80, 2.0, 8.0
"""A measurement lasts for ROUND_TRIPS, so that TCP gets past its slow start, but from MIN_SECONDS to MAX_SECONDS."""
STEADY_WINDOW = (0.5, 0.85)
"""The part of a measurement that counts. Before it the connections still speed up, and after it some have ended."""
MESSAGE_SHARE, MAX_GROWTH = 0.15, 4
"""Each message is up to MAX_GROWTH times as large as the last, until one takes MESSAGE_SHARE of the measurement."""
MIN_BYTES, MAX_BYTES = 1 << 12, 1 << 26
PINGS = 8


class Measurement(NamedTuple):
    """One direction between two hosts, with the one-way latency in seconds."""

    sender: int
    receiver: int
    bytes_per_second: float
    latency: float


class Host(NamedTuple):
    """A host, with the measurements in which it was the receiver."""

    name: str
    processes: int
    received: list[Measurement]


def measure_hosts(place: Rendezvous) -> list[Host]:
    """Return the hosts on rank 0, and an empty list on other ranks. Raises RuntimeError if a process is lost."""
    store, rank, workers, *_ = place
    find_interface(place, TIMEOUT, "relaxc doctor")
    store, processes = meet(store, rank, workers, TIMEOUT)
    machines = [process.machine for process in processes]
    sizes = Counter(machines)
    leaders = [machines.index(machine) for machine in sizes]
    received = []
    if rank in leaders:
        among_hosts = Rendezvous(store, leaders.index(rank), len(leaders))
        received = _measure_peers(among_hosts, [processes[r].host for r in leaders])
    name = f"{socket.gethostname()} ({processes[rank].host}, rank {rank})"
    result = msgspec.json.encode(Host(name, sizes[machines[rank]], received))
    if rank != 0:  # Only rank 0 reads the results, since the store may end with it.
        store.set(f"result/{rank}", result.decode())
        return []
    results = gather_in_store(place._replace(store=store), TIMEOUT, "result", result)
    return [msgspec.json.decode(results[r], type=Host) for r in leaders]


def peers_of(host: int, hosts: int) -> list[int]:
    """Return a host's peer in each round: its neighbours in a ring, and one host further away.

    A neighbour is usually at the same site. Without it, a slow path between sites would look like a slow host.
    """
    pairs = [(first, (first + 1) % hosts) for start in (0, 1) for first in range(start, hosts, 2)]
    pairs += [(first, first + hosts // 2) for first in range(hosts // 2)]
    return list(dict.fromkeys(peer for pair in pairs if host in pair for peer in pair if peer != host))


def _measure_peers(place: Rendezvous, addresses: list[str]) -> list[Measurement]:
    """Measure both directions with each peer. Return the measurements in which this host has received."""
    store, host, hosts, *_ = place
    makers = [partial(make_gloo_group, host, hosts, TIMEOUT)] * CONNECTIONS
    gather = partial(gather_in_store, place, TIMEOUT, ADDRESSES)
    shortage = make_room_for_groups(CONNECTIONS, hosts, 0)
    groups = connect(makers, gather, store, shortage and f"{addresses[host]} {shortage}", TIMEOUT.total_seconds())
    received = []
    for peer in peers_of(host, hosts):
        connections = [Connection(group, peer) for group in groups]
        try:
            for sender in sorted([host, peer]):
                if sender == host:
                    with ThreadPoolExecutor(CONNECTIONS) as threads:
                        list(threads.map(Connection.serve, connections))
                else:
                    received.append(Measurement(peer, host, *measure_link(connections)))
        except RuntimeError as error:
            raise RuntimeError(f"lost the host at {addresses[peer]}: {first_line(error)}") from error
    groups[0].barrier().wait()
    return received


def measure_link(connections: list[Connection]) -> tuple[float, float]:
    """Return the bytes per second that arrive over all connections together, and the one-way latency in seconds."""
    round_trip = min(connections[0].fetch(1) for _ in range(PINGS))
    duration = min(max(ROUND_TRIPS * round_trip, MIN_SECONDS), MAX_SECONDS)
    with ThreadPoolExecutor(CONNECTIONS) as threads:
        return sum(threads.map(partial(_throughput, duration=duration), connections)), round_trip / 2


def _throughput(connection: Connection, duration: float) -> float:
    """Fetch messages for `duration` seconds, and return the bytes per second within STEADY_WINDOW."""
    size, times, totals = MIN_BYTES, [0.0], [0]
    while times[-1] < duration:
        seconds = connection.fetch(size)
        times.append(times[-1] + seconds)
        totals.append(totals[-1] + size)
        growth = min(MESSAGE_SHARE * duration / seconds, MAX_GROWTH)
        size = min(max(int(growth * size), MIN_BYTES), MAX_BYTES)
    connection.request(0)
    start, end = (share * duration for share in STEADY_WINDOW)
    return float(np.interp(end, times, totals) - np.interp(start, times, totals)) / (end - start)


class Connection:
    """One TCP connection to a peer. One side fetches messages, while the other side serves them."""

    def __init__(self, group: dist.ProcessGroup, peer: int) -> None:
        self._group, self._peer = group, peer
        self._buffer = torch.from_numpy(np.zeros(MAX_BYTES, np.uint8))  # With numpy, only used pages take memory.

    def request(self, size: int) -> None:
        self._group.send([torch.tensor(size)], self._peer, 0).wait()

    def fetch(self, size: int) -> float:
        """Request `size` bytes, and return the seconds until they have arrived."""
        start = perf_counter()
        message = self._group.recv([self._buffer[:size]], self._peer, 0)
        self.request(size)
        message.wait()
        return perf_counter() - start

    def serve(self) -> None:
        """Send the bytes that the peer requests, until it requests 0."""
        size = torch.tensor(0)
        while self._group.recv([size], self._peer, 0).wait() and size > 0:
            self._group.send([self._buffer[: int(size)]], self._peer, 0).wait()
