"""Measures the cost of an attached plan that relaxes nothing, relative to DistributedDataParallel.

2 and 4 processes on loopback train a model of 108 tensors and 20.3 MB, in turn with `relax gradients {}` and with
DistributedDataParallel, once with gradient_as_bucket_view and once without. A figure is the median ratio of
neighbouring steps.
"""

import copy
import json
import statistics
import sys
import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
from on_hosts import Figure, main, run_workers
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc.hosts.hosts import loopback_hosts

SPEC = "relax gradients {}\n"
LAYERS, WIDTH, BATCH = 54, 306, 16
PAIRS, WARM_UP = 60, 5
TARGET = 1.03
TIMEOUT = timedelta(minutes=5)
Step = Callable[[], None]


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(layer for _ in range(LAYERS) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())))


def stepper(forward: Callable[[Tensor], Tensor], optimizer: torch.optim.Optimizer, x: Tensor) -> Step:
    def step() -> None:
        forward(x).square().mean().backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()

    return step


def parallel(module: nn.Module, x: Tensor, as_view: bool) -> Step:
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-3)
    return stepper(DistributedDataParallel(module, gradient_as_bucket_view=as_view), optimizer, x)


def attached(module: nn.Module, x: Tensor, as_view: bool) -> Step:
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-3)
    relaxc.compile(SPEC).attach(module, optimizer, gradient_as_bucket_view=as_view)
    return stepper(module, optimizer, x)


def timed(step: Step) -> float:
    """The seconds from when all workers are ready until all have ended the step."""
    dist.barrier()
    start = time.perf_counter()
    step()
    dist.barrier()
    return time.perf_counter() - start


def ratios(as_view: bool) -> list[float]:
    x = torch.randn(BATCH, WIDTH, generator=torch.Generator().manual_seed(dist.get_rank()))
    module = model()
    baseline, ours = parallel(copy.deepcopy(module), x, as_view), attached(module, x, as_view)
    results = []
    for pair in range(PAIRS + WARM_UP):
        if pair % 2:  # each goes first equally often, since the first one changes the contents of the caches
            ddp, relaxed = timed(baseline), timed(ours)
        else:
            relaxed, ddp = timed(ours), timed(baseline)
        results.append(relaxed / ddp)
    return results[WARM_UP:]


def worker() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    medians = {"bucket views": statistics.median(ratios(True)), "no bucket views": statistics.median(ratios(False))}
    if dist.get_rank() == 0:
        print(json.dumps(medians), flush=True)
    dist.destroy_process_group()


def with_workers(count: int) -> list[Figure]:
    with loopback_hosts(count) as hosts:
        medians = run_workers(hosts, __file__, [])
    return [
        Figure(f"step time / DDP, {count} workers, {way}", TARGET, ratio, at_most=True)
        for way, ratio in medians.items()
    ]


def figures() -> list[Figure]:
    return [*with_workers(2), *with_workers(4)]


if __name__ == "__main__":
    sys.exit(main(__doc__, worker, figures))
