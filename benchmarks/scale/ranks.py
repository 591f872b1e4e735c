"""Counts the sockets, packets and bytes of one rank against the number of workers, for DDP and two specs."""

from collections import Counter
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.scale.crowd import Meter, crowded, of_all_ranks
from benchmarks.support.results import Results, Row
from benchmarks.support.training import DDP
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
STEPS = {DDP: 2, "two_bits": 2, "compress=8bit, topology=ring, delay=2": 12}
"""The counted steps of each method, which cover whole periods of its messages."""
WORKERS = (4, 8, 16, 32, 64)
WARM_UP = 2
WIDTH = 512
"""The matrix of the model has 64 blocks of the codec, so each of up to 64 workers owns at least one."""


def train(plan: relaxc.Plan | None, counted: int, meter: Meter) -> Row:
    torch.manual_seed(0)
    module = nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.01)
    if plan is None:
        model: nn.Module = nn.parallel.DistributedDataParallel(module)
    else:
        model = relaxc.DistributedDataParallel(module, spec=plan, advise=False)
    torch.manual_seed(dist.get_rank())

    def steps(count: int) -> None:
        for _ in range(count):
            model(torch.randn(2, WIDTH)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    steps(WARM_UP)
    before = meter.counts()
    steps(counted)
    after = meter.counts()
    total = sum(of_all_ranks(after - before), Counter[str]())
    of_a_step = {name: round(total[name] / dist.get_world_size() / counted, 1) for name in ("packets", "bytes")}
    return {"sockets": after["sockets"], **of_a_step}


def count(method: str, workers: int) -> Row:
    plan = None if method == DDP else relaxc.compile(method)
    with crowded():
        return on_workers(partial(train, plan, STEPS[method], Meter(workers)), workers)


def measure() -> None:
    for workers in WORKERS:
        for method in STEPS:
            specs = [] if method == DDP else [method]
            RESULTS.measure(partial(count, method, workers), *specs, method=method, workers=workers)
