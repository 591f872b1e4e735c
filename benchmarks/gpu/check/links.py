"""Places the workers of a fine-tuning: on the hosts' own links, or on two emulated hosts."""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from benchmarks.gpu.check.cluster import Cluster
from benchmarks.gpu.check.parts import Command
from benchmarks.support.traffic import traffic_of
from relaxc.tools.hosts.hosts import Hosts, Link, hosts_or_loopback, loopback_hosts

WITHOUT_P2P = {"NCCL_P2P_DISABLE": "1", "NCCL_IB_DISABLE": "1"}
SOCKETS_BETWEEN_HOSTS = {"NCCL_IB_DISABLE": "1", "NCCL_MNNVL_ENABLE": "0", "NCCL_NET": "Socket"}
ONLY_SOCKETS = SOCKETS_BETWEEN_HOSTS | WITHOUT_P2P | {"NCCL_SHM_DISABLE": "1"}
"""Without these variables, NCCL would bypass the sockets through NVLink, PCIe, shared memory or InfiniBand."""
LOOPBACK = "The workers count as two hosts, and use TCP on loopback without a limit on its rate."
ONE_GPU = "Two workers take turns on the only GPU, so **the times mean little.** NCCL may only use TCP."
TWO_GPUS = "Each of two workers has its own GPU. NCCL may only use TCP."
FOUR_GPUS = "Each of the two hosts has two GPUs. Between the hosts, NCCL may only use TCP."


@dataclass(frozen=True)
class Placement:
    """Where the workers run. `notes` has sentences for the page."""

    notes: list[str]
    commands: Callable[[Sequence[str], Sequence[str]], list[Command]]
    """Returns this host's commands. It takes a prefix such as `relaxc run --`, and the script with its arguments."""
    backend: str
    sent_bytes: Callable[[], int] | None = None
    """Returns the bytes that the first host has sent through its sockets. On loopback, both hosts count."""


@contextmanager
def own_links(cluster: Cluster) -> Iterator[Placement]:
    """Place a worker on each GPU of the hosts. A single GPU gets two workers."""
    facts = [each.facts for each in cluster.findings if each.facts]
    gpus = sum(len(each.gpus) for each in facts)
    if cluster.count > 1:
        # The mocks of two hosts report the same GPUs, and NCCL refuses duplicate GPUs.
        backend = "Gloo" if cluster.own.is_mock_gpu else "NCCL"
        commands = partial(_with_torchrun, cluster, cluster.address, cluster.port)
        yield Placement([f"{gpus} workers run on {cluster.count} hosts, over {backend}."], commands, backend.lower())
    elif gpus == 1:
        with sockets(gpus, None) as placement:
            yield placement
    else:
        with loopback_hosts(2) as hosts:
            commands = partial(_with_torchrun, cluster, hosts.address(0), hosts.free_port())
            yield Placement([f"{gpus} workers run on one host, over NCCL."], commands, "nccl")


@contextmanager
def sockets(gpus: int, link: Link | None, lacks_p2p: bool = False) -> Iterator[Placement]:
    """Place a process on each of two hosts, or two processes if there are at least four GPUs.

    The hosts use TCP: on `link` if it can be emulated, and otherwise on loopback.
    """
    per_host = 2 if gpus >= 4 else 1
    with hosts_or_loopback(2, link) if link else loopback_hosts(2) as hosts:
        notes = [
            f"Two emulated hosts have a link of {link}." if hosts.link else LOOPBACK,
            ONE_GPU if gpus == 1 else TWO_GPUS if per_host == 1 else FOUR_GPUS,
        ]
        if hosts.reason:
            notes.insert(0, f"**No link could be emulated** ({hosts.reason}).")
        # The mock NCCL uses no network, but can sleep for as long as its bytes would take.
        only_sleeps = os.environ.get("TEST_NCCL") == "mock"
        variables = {"MOCK_GPU_NCCL_MBIT": f"{link.megabits:.0f}"} if only_sleeps and hosts.link else {}
        variables |= ONLY_SOCKETS if per_host == 1 else SOCKETS_BETWEEN_HOSTS | (WITHOUT_P2P if lacks_p2p else {})
        commands = partial(_on_hosts, hosts, gpus, per_host, **variables)
        yield Placement(notes, commands, "nccl", None if only_sleeps else lambda: traffic_of(hosts, 0).sent)


def _with_torchrun(
    cluster: Cluster, address: str, port: int, prefix: Sequence[str], script: Sequence[str]
) -> list[Command]:
    assert cluster.own.facts is not None
    torchrun = [
        sys.executable, "-m", "torch.distributed.run", f"--nnodes={cluster.count}", f"--node-rank={cluster.rank}",
        f"--nproc-per-node={len(cluster.own.facts.gpus)}", f"--master-addr={address}", f"--master-port={port}",
    ]  # fmt: skip
    lacks_p2p = any(each.facts and each.facts.lacks_p2p for each in cluster.findings)  # Trainer would refuse to start
    return [Command([*prefix, *torchrun, *script], WITHOUT_P2P if lacks_p2p else {})]


def _on_hosts(
    hosts: Hosts, gpus: int, per_host: int, prefix: Sequence[str], script: Sequence[str], **variables: str
) -> list[Command]:
    """Return the command of each process. NCCL lets two processes share a GPU if their host IDs differ."""
    commands, port = [], hosts.free_port()
    for rank in range(hosts.count * per_host):
        host = rank // per_host
        own = variables | hosts.rendezvous(rank, port) | {"LOCAL_RANK": str(rank % gpus)}
        own |= {"WORLD_SIZE": str(hosts.count * per_host), "LOCAL_WORLD_SIZE": str(per_host)}
        own |= {"NCCL_SOCKET_IFNAME": f"={hosts.interface}"}
        own |= dict.fromkeys(("RELAXC_HOST", "NCCL_HOSTID"), f"host{host}")
        commands.append(Command([*prefix, sys.executable, *script], own, partial(hosts.spawn, host)))
    return commands
