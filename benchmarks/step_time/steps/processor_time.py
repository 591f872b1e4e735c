"""Measures the processor time of a step in all threads of a worker, with 14 million parameters on loopback."""

import time
from functools import partial

import torch
import torch.distributed as dist

from benchmarks.step_time.steps.links import METHODS, SPECS
from benchmarks.step_time.steps.timing import Step, make_step, prepare
from benchmarks.support.gpt2 import gpt2
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import in_turns
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
WORKERS, SCALE, ROUNDS, STEPS = 2, 9, 7, 4


def processor_seconds(step: Step) -> float:
    dist.barrier()
    start = time.process_time()
    for _ in range(STEPS):
        step()
    return (time.process_time() - start) / STEPS


def seconds_by_method() -> Row:
    steps = {}
    for name in METHODS:
        torch.manual_seed(0)
        steps[name] = make_step(name, gpt2(SCALE, seconds=0), scale=1)
    return in_turns(steps, ROUNDS, processor_seconds)


def measure() -> None:
    prepare(METHODS, scale=1)
    RESULTS.measure(partial(on_workers, seconds_by_method, WORKERS), *SPECS, workers=WORKERS)
