"""Runs a function on forked workers that are connected by loopback or by emulated links."""

import gc
import multiprocessing
import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any

import torch
import torch.distributed as dist

from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts, loopback_hosts
from relaxc.tools.hosts.in_host import die_with, enter

FORK = multiprocessing.get_context("fork")
"""A new process would spend as long on its imports as a short run does on training."""


def on_workers[T](function: Callable[[], T], workers: int, network: str = "", per_host: int = 1) -> T:
    """Call `function` on each worker of a Gloo process group, and return the result of rank 0.

    `network` is a link such as "20Mbps, 25ms", or empty for loopback. `per_host` consecutive ranks share a host and its
    link. Raises RuntimeError if a worker fails.
    """
    count = workers // per_host
    with linked_hosts(count, Link.parse(network)) if network else loopback_hosts(count) as hosts:
        reader, writer = FORK.Pipe(duplex=False)
        port = hosts.free_port()
        work = partial(_work, function, hosts, per_host, port, writer)
        processes = [FORK.Process(target=work, args=(rank,)) for rank in range(workers)]
        for process in processes:
            process.start()
        try:
            _join(processes)
        finally:
            for process in processes:
                process.kill()
        return reader.recv()


def _join(processes: list[Any]) -> None:
    """Wait for all processes. Raises RuntimeError as soon as one fails, because the others would wait for it."""
    running = {process.sentinel: process for process in processes}
    while running:
        for sentinel in wait(list(running)):
            process = running.pop(sentinel)
            process.join()
            if process.exitcode:
                raise RuntimeError(f"worker {processes.index(process)} failed; its error is printed above")


def _work(
    function: Callable[[], object], hosts: Hosts, per_host: int, port: int, results: Connection, rank: int
) -> None:
    for namespace in hosts.namespaces[rank // per_host]:
        enter(namespace)
    die_with(os.getppid())
    gc.freeze()
    torch.set_num_threads(1)  # torchrun does the same. Idle OpenMP threads would spin and slow the other workers.
    os.environ.update(hosts.rendezvous(rank, port), GLOO_SOCKET_IFNAME=hosts.interface)
    os.environ["WORLD_SIZE"] = str(hosts.count * per_host)
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    result = function()
    dist.barrier()
    if rank == 0:
        results.send(result)
