"""Measures what the flags of unused parameters add to a step of `attach`. Steps with and without them take turns.

The model has GPT-2's 148 tensors and the time of its step on a GPU. The tensors are tiny, since the noise of a large
exchange would hide the flags.
"""

import time
from contextlib import nullcontext
from functools import partial
from statistics import median
from unittest.mock import patch

import torch
import torch.distributed as dist

import relaxc
from benchmarks.support.gpt2 import gpt2
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import rounded
from benchmarks.support.workers import on_workers
from relaxc.worker.unused_parameters import UnusedParameters

RESULTS = Results.beside(__file__)
SPEC, WORKERS = "allreduce", (2, 8)
SCALE, SECONDS = 30_000, 0.11
ROUNDS, STEPS = 80, 4


def turn(model: torch.nn.Module, optimizer: torch.optim.Optimizer, has_flags: bool) -> torch.Tensor:
    """Return the seconds and the processor seconds of a step, each as the mean of all processes."""
    with nullcontext() if has_flags else patch.object(UnusedParameters, "send", lambda _: None):
        clocks = []
        for _ in range(STEPS + 1):  # The first step receives the last flags of the turn before.
            model(torch.zeros(())).backward()
            optimizer.step()
            optimizer.zero_grad()
            clocks.append((time.perf_counter(), time.process_time()))
    first, *_, last = torch.tensor(clocks, dtype=torch.float64)
    dist.all_reduce(seconds := (last - first) / STEPS / dist.get_world_size())
    return seconds


def in_turns(plan: relaxc.Plan) -> Row:
    torch.manual_seed(0)
    model = gpt2(SCALE, SECONDS)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6, fused=True)
    relaxed = plan.attach(model, optimizer)
    pairs = [(turn(model, optimizer, False), turn(model, optimizer, True)) for _ in range(ROUNDS)]
    relaxed.detach()
    return {
        "step": rounded(median(without[0].item() for without, _ in pairs)),
        "added_to_step": rounded(median((flags - without)[0].item() for without, flags in pairs)),
        "added_processor_time": rounded(median((flags - without)[1].item() for without, flags in pairs)),
    }


def measure() -> None:
    torch.set_num_threads(1)
    for workers in WORKERS:
        RESULTS.measure(partial(on_workers, partial(in_turns, relaxc.compile(SPEC)), workers), SPEC, workers=workers)
