"""Measures how a worker that takes five times as long for a step slows down three others.

With `ready_pairs` they keep their speed. With DistributedDataParallel all take as long as the slow one. A step sleeps,
as if it waited for an accelerator: if it computed, a slow worker would leave the others a larger part of the cores.
"""

import time
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import medians
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
WORKERS, SLOWER = 4, 5
SPEC = "relax weights { topology = ready_pairs(complete), delay = async }"
STEP, WINDOW, ROUNDS = 0.02, 1.5, 3
"""The seconds of a step, the seconds in which steps are counted, and the number of turns."""
Iteration = Callable[[], None]


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(256, 256) for _ in range(4)))


def training(model: nn.Module, optimizer: torch.optim.Optimizer, pause: float) -> Iteration:
    x = torch.randn(16, 256)

    def iterate() -> None:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        time.sleep(pause)
        optimizer.step()

    return iterate


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.01)


def attached(pause: float) -> Iteration:
    model = network()
    optimizer = sgd(model)
    relaxc.compile(SPEC).attach(model, optimizer)
    return training(model, optimizer, pause)


def with_ddp(pause: float) -> Iteration:
    model = DistributedDataParallel(network())
    return training(model, sgd(model), pause)


def rate(iterate: Iteration) -> float:
    """The steps per second of this worker, independent of the others."""
    dist.barrier()
    start, steps = time.perf_counter(), 0
    while (elapsed := time.perf_counter() - start) < WINDOW:
        iterate()
        steps += 1
    return steps / elapsed


def rate_together(iterate: Iteration, steps: int) -> float:
    """The steps per second if all workers must take the same number of steps."""
    dist.barrier()
    start = time.perf_counter()
    for _ in range(steps):
        iterate()
    return steps / (time.perf_counter() - start)


def rates(exchange: str) -> Row:
    """Return the steps per second of rank 0, among equal workers and beside the straggler."""
    slow = SLOWER * STEP if dist.get_rank() == WORKERS - 1 else STEP
    if exchange == "DDP":
        steps = round(WINDOW / STEP)
        equal = partial(rate_together, with_ddp(STEP), steps)
        with_straggler = partial(rate_together, with_ddp(slow), steps // SLOWER)
    else:
        equal, with_straggler = partial(rate, attached(STEP)), partial(rate, attached(slow))
    return medians({"equal_workers": equal, "one_slow_worker": with_straggler}, ROUNDS)


def measure() -> None:
    relaxc.compile(SPEC)
    for exchange in ("DDP", "ready_pairs"):
        RESULTS.measure(partial(on_workers, partial(rates, exchange), WORKERS), exchange=exchange)
