"""`relaxc hosts`: runs a training script on emulated hosts, to see how it behaves on a slow network."""

from __future__ import annotations

import os
import sys
import time
from typing import TYPE_CHECKING, Annotated

import typer

from relaxc.errors import UsageError

if TYPE_CHECKING:
    from relaxc.hosts.hosts import Hosts

NETWORK_HELP = 'rate, delay in one direction and lost packets of each host\'s link: "200Mbps, 25ms, 0.02%"'
MAX_HOSTS = 4
"""They share the cores of this machine."""
POLL_INTERVAL = 0.05
"""Seconds."""


def hosts(
    command: Annotated[list[str], typer.Argument(metavar="COMMAND...", help="what to run on each host")],
    network: Annotated[str, typer.Option(metavar="TEXT", help=NETWORK_HELP)],
    count: Annotated[int, typer.Option("--hosts", min=2, max=MAX_HOSTS, help="number of hosts")] = 2,
    congestion: Annotated[
        str, typer.Option(metavar="NAME", help="congestion control of TCP, such as cubic or bbr")
    ] = "cubic",
) -> None:
    """Run a training script on several emulated hosts with slow links between them.

    relaxc hosts --network "200Mbps, 25ms, 0.02%" -- python train.py

    Each host is a network namespace of this machine, and runs COMMAND once: a script that calls init_process_group, or
    torchrun with its options for a single machine. The variables for torch.distributed are set. The exit status is that
    of the first command that fails. Emulated hosts need root or user namespaces, and a C++ compiler.
    """
    from relaxc.hosts.hosts import Link, Unavailable, linked_hosts

    link = Link.parse(network, congestion)
    try:
        with linked_hosts(count, link) as emulated:
            sys.stderr.write(f"relaxc: {count} hosts, each with a link of {link}\n")
            status = _run(emulated, command)
    except Unavailable as error:
        raise UsageError(f"this machine can't emulate hosts: {error}") from error
    raise typer.Exit(status)


def _run(emulated: Hosts, command: list[str]) -> int:
    """Run the command on all hosts until all have ended. Return the first status that is not 0, or 0."""
    port = emulated.free_port()
    running = {
        rank: emulated.spawn(rank, command, env=_environment(emulated, rank, port), stdin=None)
        for rank in range(emulated.count)
    }
    status = 0
    while running:
        time.sleep(POLL_INTERVAL)
        for rank, process in list(running.items()):
            if process.poll() is None:
                continue
            del running[rank]
            if process.returncode and running:
                ended = f"host {rank} ended with status {process.returncode}"
                sys.stderr.write(f"relaxc: {ended}; the others go on, and Ctrl-C ends them\n")
            status = status or process.returncode
    return status if status >= 0 else 128 - status


def _environment(emulated: Hosts, rank: int, port: int) -> dict[str, str]:
    """The variables for a script (env://), and those that torchrun reads instead of its options."""
    return {
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1"),  # the hosts share the cores of this machine
        "LOCAL_WORLD_SIZE": "1",
        **emulated.rendezvous(rank, port),
        "PET_NNODES": str(emulated.count),
        "PET_NODE_RANK": str(rank),
        "PET_MASTER_ADDR": emulated.address(0),
        "PET_MASTER_PORT": str(port),
    }
