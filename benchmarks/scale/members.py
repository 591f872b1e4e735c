"""Kills one worker of an elastic run and lets a new one join. Counts the views and the keys in the store."""

import logging
import os
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any

import torch

import relaxc
from benchmarks.scale.crowd import crowded
from benchmarks.support.results import Results, Row
from benchmarks.support.workers import FORK
from relaxc.elastic.store import serve
from relaxc.tools.hosts.hosts import loopback_hosts
from relaxc.tools.hosts.in_host import die_with

RESULTS = Results.beside(__file__)
SPEC, WORKERS = "four_bits", (8, 32)
STEP_SECONDS = 1.0
SETTLED_AFTER = 4
"""The keys are counted after this many steps in a view."""


def hold_store(port: int, _reports: Any) -> None:
    _store = serve(port)
    time.sleep(3600)


def train(plan: relaxc.Plan, port: int, least: int, reports: Any) -> None:
    """Train until this process is killed. In each view, rank 0 reports its number, its size and the store's keys."""
    logging.getLogger("relaxc").setLevel(logging.ERROR)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    membership = relaxc.membership(f"127.0.0.1:{port}", min_workers=least, heartbeat_timeout=120)
    plan.attach(model, optimizer, membership=membership)
    views: list[int] = []
    while True:
        model(torch.randn(2, 64)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        views.append(membership.view.number)
        if membership.rank == 0 and views.count(views[-1]) == SETTLED_AFTER:
            reports.put({"view": views[-1], "members": membership.workers, "keys": membership.store.num_keys()})
        time.sleep(STEP_SECONDS)


def kill_and_join(workers: int) -> Row:
    plan, reports = relaxc.compile(SPEC), FORK.Queue()
    processes: list[BaseProcess] = []

    def start(function: Callable[..., None], *arguments: object) -> None:
        parent = os.getpid()
        processes.append(FORK.Process(target=lambda: (die_with(parent), function(*arguments, reports))))
        processes[-1].start()

    def settled(members: int) -> Row:
        while (report := reports.get(timeout=300))["members"] != members:
            pass
        return dict(report)

    with crowded(), loopback_hosts(1) as hosts:
        port = hosts.free_port()
        try:
            start(hold_store, port)
            for _ in range(workers):
                start(train, plan, port, workers - 1)
            row = {"start": settled(workers)}
            processes[-1].kill()
            row["kill"] = settled(workers - 1)
            start(train, plan, port, workers - 1)
            return row | {"join": settled(workers)}
        finally:
            for process in processes:
                process.kill()


def measure() -> None:
    for workers in WORKERS:
        RESULTS.measure(partial(kill_and_join, workers), SPEC, workers=workers)
