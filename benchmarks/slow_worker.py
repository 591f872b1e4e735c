"""Measures how a worker that takes five times as long for a step slows down three others.

With `ready_pairs` they keep their speed. With DistributedDataParallel all take as long as the slow one. A step sleeps,
as if it waited for an accelerator: if it computed, a slow worker would leave the others a larger share of the cores.
All loops take turns in one run. Figures are ratios of medians.
"""

import json
import statistics
import sys
import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
from on_hosts import Figure, main, run_workers
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc.hosts.hosts import loopback_hosts

WORKERS, SLOWER = 4, 5
SPEC = "relax weights { topology = ready_pairs(complete), delay = async }"
STEP, WINDOW, ROUNDS = 0.02, 1.5, 7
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


def attached(pause: float) -> tuple[Iteration, relaxc.AttachedPlan]:
    model = network()
    optimizer = sgd(model)
    relaxed = relaxc.compile(SPEC).attach(model, optimizer)
    return training(model, optimizer, pause), relaxed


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


def measure() -> dict[str, float]:
    slow = SLOWER * STEP if dist.get_rank() == WORKERS - 1 else STEP
    even, relaxed = attached(STEP)
    uneven, relaxed_uneven = attached(slow)
    ddp = [with_ddp(STEP), with_ddp(slow)]
    loops: dict[str, Callable[[], float]] = {
        "even": lambda: rate(even),
        "uneven": lambda: rate(uneven),
        "ddp even": lambda: rate_together(ddp[0], int(WINDOW / STEP)),
        "ddp uneven": lambda: rate_together(ddp[1], int(WINDOW / STEP / SLOWER)),
    }
    rates: dict[str, list[float]] = {name: [] for name in loops}
    for _ in range(ROUNDS):
        for name, measure_rate in loops.items():
            rates[name].append(measure_rate())
    stats = relaxed_uneven.stats()
    relaxed.detach()
    relaxed_uneven.detach()
    medians = {name: statistics.median(values) for name, values in rates.items()}
    return {
        **medians,
        "exchanges": float(stats["applied"]),
        "waited": float(stats["exposed_seconds"] - stats["control_seconds"]),
    }


def worker() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=5))
    results: list[dict[str, float]] = [{} for _ in range(WORKERS)]
    dist.all_gather_object(results, measure())
    if dist.get_rank() == 0:
        print(json.dumps({"by rank": results}), flush=True)
    dist.destroy_process_group()


def figures() -> list[Figure]:
    with loopback_hosts(WORKERS) as hosts:
        *fast, slow = run_workers(hosts, __file__, [])["by rank"]
    pairs = min(worker["uneven"] / worker["even"] for worker in fast)
    ddp = statistics.median(worker["ddp uneven"] / worker["ddp even"] for worker in fast)
    exchanges = slow["exchanges"] / statistics.mean(worker["exchanges"] for worker in fast)
    return [
        Figure("ready_pairs: step rate with a slow worker / without", 0.95, pairs),
        Figure("  the same with DistributedDataParallel", 0.0, ddp),
        Figure("  exchanges of the slow worker / of the others", 0.0, exchanges),
        Figure("seconds that a training loop has waited", 0.0, max(w["waited"] for w in (*fast, slow)), True),
    ]


if __name__ == "__main__":
    sys.exit(main(__doc__, worker, figures))
