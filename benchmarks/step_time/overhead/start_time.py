"""Measures how long `attach` takes on two hosts with a long link, and how long it takes to wrap the model in DDP.

The model has 370 tensors and 16.8 MB. `attach` sends the weights of rank 0 only if the workers' weights differ.
"""

from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import medians, seconds_of_all
from benchmarks.support.training import perceptron
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
HOSTS, NETWORK, LAYERS, WIDTH, ROUNDS = 2, "200Mbps, 20ms", 185, 150, 3
SPEC = "relax gradients { compress = quadratic }"


def start_seconds(plan: relaxc.Plan, weights: str) -> Row:
    """Each start gets a process group that has sent nothing yet, as at the start of a run."""
    seed = 0 if weights == "equal" else dist.get_rank()

    def wrap() -> float:
        model, group = perceptron(LAYERS, WIDTH, seed), dist.new_group()
        return seconds_of_all(lambda: DistributedDataParallel(model, process_group=group))

    def attach() -> float:
        model, group, attached = perceptron(LAYERS, WIDTH, seed), dist.new_group(), []
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
        seconds = seconds_of_all(lambda: attached.append(plan.attach(model, optimizer, group=group)))
        attached[0].detach()
        return seconds

    return medians({"DDP": wrap, "relaxc": attach}, ROUNDS)


def measure() -> None:
    for weights in ("equal", "different"):
        worker = partial(start_seconds, relaxc.compile(SPEC), weights)
        RESULTS.measure(partial(on_workers, worker, HOSTS, NETWORK), weights=weights)
