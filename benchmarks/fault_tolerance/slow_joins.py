"""Lets a new worker and an evicted one join, although their state transfers take several timeouts."""

import os
import re
import signal
import time
from functools import partial

import torch
from torch import nn

import relaxc
from benchmarks.fault_tolerance.trainer.cluster import Cluster, cluster, record
from benchmarks.support.results import Results, Row

RESULTS = Results.beside(__file__)
SPECS, NETWORK, TIMEOUT, SILENT = ("four_bits", "late_updates"), "8Mbps, 5ms", 5, 3
WIDTH = 1150
"""The model's width. With Adam, the state has 16 MB or more, so a transfer takes over three timeouts."""


def train(plan: relaxc.Plan) -> None:
    membership = relaxc.membership(os.environ["STORE"], timeout=TIMEOUT, silent=SILENT)
    model = nn.Linear(WIDTH, WIDTH)
    optimizer = torch.optim.Adam(model.parameters())
    relaxed = plan.attach(model, optimizer, membership=membership)
    while True:
        model(torch.randn(4, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        record(step=relaxed.iterations, workers=membership.workers)
        time.sleep(0.2)


def until_workers(run: Cluster, workers: int) -> None:
    """Wait until the first `workers` hosts have each made two more steps at a world size of `workers`."""
    now = time.monotonic()

    def steps(host: int) -> int:
        return sum(event["time"] > now and event["workers"] == workers for event in run.events(host, "step"))

    run.until(lambda: all(steps(host) >= 2 for host in range(workers)))


def join_twice(spec: str) -> Row:
    plan = relaxc.compile(spec)
    with cluster(2, NETWORK) as run:
        for host in range(2):
            run.start(host, partial(train, plan))
            until_workers(run, host + 1)
        run.signal(1, signal.SIGSTOP)
        until_workers(run, 1)
        run.signal(1, signal.SIGCONT)
        until_workers(run, 2)
        seconds = re.findall(r"has received the state of rank \d in (\S+) s", run.log(1))
        return {"transfer_seconds": list(map(float, seconds)), "attempts": run.log(0).count("sending the state")}


def measure() -> None:
    for spec in SPECS:
        RESULTS.measure(partial(join_twice, spec), spec=spec, timeout=TIMEOUT)
