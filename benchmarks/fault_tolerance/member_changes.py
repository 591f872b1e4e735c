"""Measures how long a change of the members takes on links with a round trip of 100 ms, with 4 and with 16 workers.

One worker is killed, and then a new one joins. The time for the kill runs until the last survivor begins its first
iteration in the new view. The time for the join is the longest pause of a member before an iteration.
"""

import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

import torch

import relaxc
from benchmarks.support.results import Results, Row
from relaxc.build.runtime_library import build_runtime
from relaxc.elastic.store import StoreConnection, serve
from relaxc.tools.hosts import in_host
from relaxc.tools.hosts.hosts import Hosts, Link, linked_hosts

RESULTS = Results.beside(__file__)
SPEC, WORKERS = "four_bits", (4, 16)
PORT, ROUND_TRIP, STEP = 29500, 0.1, 0.1
"""The last two are seconds."""
PROCESSES = multiprocessing.get_context("forkserver")  # imports torch once, instead of once for each worker


class Forward(NamedTuple):
    """The start of one iteration on one worker. Times are seconds of the monotonic clock."""

    host: int
    called: float
    begun: float
    """The change of the members, if any, lies between the two times."""
    workers: int
    requests: int
    """How many requests the worker has sent to the store in this change."""


def enter(namespaces: list[str]) -> None:
    parent = os.getppid()
    for path in namespaces:
        in_host.enter(path)
    in_host.die_with(parent)


def hold_store(namespaces: list[str]) -> None:
    enter(namespaces)
    _store = serve(PORT)
    signal.pause()


def train(namespaces: list[str], host: int, plan: relaxc.Plan, address: str, least: int, rows: Any) -> None:
    enter(namespaces)
    logging.getLogger("relaxc").setLevel(logging.ERROR)
    os.environ |= {"GLOO_SOCKET_IFNAME": "eth0", "LOCAL_RANK": str(host)}
    torch.set_num_threads(1)
    requests, call = [], StoreConnection.call
    StoreConnection.call = lambda *arguments: (requests.append(1), call(*arguments))[1]  # type: ignore[method-assign]
    model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    membership = relaxc.membership(address, min_workers=least, heartbeat_timeout=60)
    plan.attach(model, optimizer, membership=membership)
    while True:
        requests.clear()
        called, loss = time.monotonic(), model(torch.randn(8, 32)).square().mean()
        rows.send(Forward(host, called, time.monotonic(), membership.workers, len(requests)))
        time.sleep(STEP)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


class Run:
    """A store on the last host, and a worker on each other host."""

    def __init__(self, hosts: Hosts, plan: relaxc.Plan) -> None:
        self._hosts, self._plan, self.workers = hosts, plan, hosts.count - 1
        self._reader, self._writer = PROCESSES.Pipe(duplex=False)  # a row is short enough to be written atomically
        self.processes: list[BaseProcess] = []
        # A process has only one fork server. If an import set this, it would replace the preloads of the tests.
        PROCESSES.set_forkserver_preload([__name__, "torch._dynamo", "relaxc.attach.plan"])
        self._spawn(hold_store, hosts.namespaces[-1])

    def _spawn(self, function: Callable[..., None], *arguments: Any) -> None:
        self.processes.append(PROCESSES.Process(target=function, args=arguments, daemon=True))
        self.processes[-1].start()

    def start(self, host: int) -> None:
        address = f"{self._hosts.address(self.workers)}:{PORT}"
        self._spawn(train, self._hosts.namespaces[host], host, self._plan, address, self.workers - 1, self._writer)

    def first_forwards(self, workers: int) -> list[Forward]:
        """Wait until `workers` workers have each begun three iterations, and return the first iteration of each."""
        rows: dict[int, list[Forward]] = {}
        while len(rows) < workers or min(map(len, rows.values())) < 3:
            if not self._reader.poll(300):
                sys.exit(f"no run of {workers} workers has formed")
            if (row := self._reader.recv()).workers == workers:
                rows.setdefault(row.host, []).append(row)
        return [of_host[0] for of_host in rows.values()]


def kill_and_join(workers: int) -> Row:
    with linked_hosts(workers + 1, Link(1000, ROUND_TRIP / 2)) as hosts:
        run = Run(hosts, relaxc.compile(SPEC))
        try:
            for host in range(workers):
                run.start(host)
            run.first_forwards(workers)
            killed = time.monotonic()
            run.processes[-1].kill()
            after_kill = run.first_forwards(workers - 1)
            run.start(workers - 1)
            after_join = [row for row in run.first_forwards(workers) if row.host != workers - 1]
        finally:
            for process in run.processes:
                process.kill()
    return {
        "kill_seconds": round(max(row.begun for row in after_kill) - killed, 2),
        "join_seconds": round(max(row.begun - row.called for row in after_join), 2),
        "requests_per_worker": round(sum(row.requests for row in after_kill) / len(after_kill)),
    }


def measure() -> None:
    os.environ["TORCH_CPP_LOG_LEVEL"] = "ERROR"  # the hosts have no names, about which each connection would warn
    build_runtime()
    for workers in WORKERS:
        RESULTS.measure(partial(kill_and_join, workers), SPEC, workers=workers)
