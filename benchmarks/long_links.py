"""Two hosts on a long link: how long DDP and relaxc take to start, and to train, with and without lost packets.

The model has 370 tensors and 16.8 MB of gradients. All ways to exchange run in one process and take turns, so the load
of the machine affects them alike.
"""

import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from on_hosts import Figure, main, run_workers
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc.hosts.hosts import Link, linked_hosts

HOSTS = 2
LAYERS, WIDTH = 185, 150
NEAR, FAR, LOSSY = Link(200, 0.02), Link(200, 0.025), Link(200, 0.025, 0.0002)
WRAPS, ROUNDS, STEPS = 5, 6, 2
PART = "LONG_LINKS_PART"
"""The variable that tells the workers which part to time: "start" or "step"."""
FOUR_BITS = "relax gradients { compress = 4bit }"
SEVERAL = "cluster { connections = 8 }\nrelax gradients"


def make_model(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(*(module for _ in range(LAYERS) for module in (nn.Linear(WIDTH, WIDTH), nn.ReLU())))


def seconds_of(call: Callable[[], Any]) -> float:
    """The time until all workers have returned from `call`."""
    dist.barrier()
    start = time.perf_counter()
    call()
    dist.barrier()
    return time.perf_counter() - start


def start_seconds(seed: int) -> dict[str, float]:
    """The time to wrap a model, each time over a process group that has sent nothing yet, as at the start of a run."""
    plan, times = relaxc.compile(FOUR_BITS), {"ddp": [], "relaxc": []}
    for _ in range(WRAPS):
        model, group = make_model(seed), dist.new_group()
        times["ddp"].append(seconds_of(lambda: DistributedDataParallel(model, process_group=group)))  # noqa: B023
        model, group = make_model(seed), dist.new_group()
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
        attached: list[Any] = []
        times["relaxc"].append(seconds_of(lambda: attached.append(plan.attach(model, optimizer, group=group))))  # noqa: B023
        attached[0].detach()
    return {name: statistics.median(values[1:]) for name, values in times.items()}


def step_seconds() -> dict[str, float]:
    """The median time of a step with each way to exchange."""
    ways = {"ddp": None, "4bit": FOUR_BITS, "several connections": SEVERAL}
    runs: dict[str, tuple[Any, torch.optim.Optimizer, list[float]]] = {}
    for name, spec in ways.items():
        model = make_model(0)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
        if spec is None:
            model = DistributedDataParallel(model)
        else:
            relaxc.compile(spec).attach(model, optimizer)
        runs[name] = model, optimizer, []
    inputs = torch.randn(32, WIDTH)
    for round_ in range(ROUNDS + 1):
        for forward, optimizer, times in runs.values():
            times.append(seconds_of(lambda: train(forward, optimizer, inputs)) / STEPS)  # noqa: B023
        print(f"round {round_}", flush=True)  # a worker without output for a long time counts as failed
    return {name: statistics.median(times[1:]) for name, (_, _, times) in runs.items()}


def train(forward: Any, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
    for _ in range(STEPS):
        forward(inputs).mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def worker() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    is_start = os.environ[PART] == "start"
    result = {"equal": start_seconds(0), "different": start_seconds(dist.get_rank())} if is_start else step_seconds()
    if dist.get_rank() == 0:
        print(json.dumps(result), flush=True)
    dist.destroy_process_group()


def figures() -> list[Figure]:
    results = {}
    for link in (NEAR, FAR, LOSSY):
        os.environ[PART] = "start" if link == NEAR else "step"
        with linked_hosts(HOSTS, link) as hosts:
            results[link] = run_workers(hosts, __file__, [])
        print(f"{link}: {results[link]}")
    starts, far, lossy = results[NEAR], results[FAR], results[LOSSY]
    return [
        Figure(f"attach / wrapping in DDP, {values} values, {NEAR}", 1.5,
               starts[values]["relaxc"] / starts[values]["ddp"], True)
        for values in ("equal", "different")
    ] + [
        Figure(f"step with 4bit / DDP, {FAR}", 0.3, far["4bit"] / far["ddp"], True),
        Figure(f"step with 4bit / DDP, {LOSSY}", 0.1, lossy["4bit"] / lossy["ddp"], True),
        Figure(f"speed with 8 connections / DDP, {LOSSY}", 2.0, lossy["ddp"] / lossy["several connections"]),
    ]  # fmt: skip


if __name__ == "__main__":
    sys.exit(main(__doc__, worker, figures))
