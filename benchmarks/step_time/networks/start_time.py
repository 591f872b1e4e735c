"""Measures the start of a run on two hosts with a long link: wrapping the model, and its first step.

The model has 370 tensors and 16.8 MB. relaxc sends the weights of rank 0 only if the workers' weights differ.
"""

from functools import partial

import torch
import torch.distributed as dist

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import medians, seconds_of_all
from benchmarks.support.training import DDP, perceptron, training_step
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
HOSTS, NETWORK, LAYERS, WIDTH, ROUNDS = 2, "200Mbps, 20ms", 185, 150, 3
SPEC = "four_bits"


def start_seconds(weights: str) -> Row:
    """Each start gets a process group that has sent nothing yet, as at the start of a run."""
    seed, inputs = 0 if weights == "equal" else dist.get_rank(), torch.randn(32, WIDTH)

    def start(spec: str) -> float:
        model, group = perceptron(LAYERS, WIDTH, seed), dist.new_group()

        def wrap_and_step() -> None:
            step = training_step(model, spec, inputs, process_group=group)
            step()

        return seconds_of_all(wrap_and_step)

    return medians({"DDP": partial(start, DDP), "relaxc": partial(start, SPEC)}, ROUNDS)


def measure() -> None:
    relaxc.compile(SPEC)
    for weights in ("equal", "different"):
        RESULTS.measure(partial(on_workers, partial(start_seconds, weights), HOSTS, NETWORK), SPEC, weights=weights)
