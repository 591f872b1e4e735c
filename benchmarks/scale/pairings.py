"""Trains the task of SwarmSGD's study with `swarm` on 8 and 64 real workers, and counts their pairings."""

import time
from functools import partial

import torch
import torch.distributed as dist

import relaxc
from benchmarks.papers.swarm_sgd import task
from benchmarks.scale.crowd import crowded, of_all_ranks
from benchmarks.support.results import Results, Row
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
SPEC, STEPS = "swarm", 160
WORKERS = (8, 64)
NETWORK = "1Gbps, 10ms"
STEP_SECONDS = 0.4
"""Each step sleeps this long, so that the two cores have time for the polls of 64 workers."""
RATE, RATES_OF_DDP = 0.02, (0.02, 0.04, 0.08, 0.16, 0.32)
"""The study's learning rate for the asynchronous specs, and the rates from which DDP gets its best one."""
SEED = 0


def train(plan: relaxc.Plan, steps: int) -> Row:
    module = task.new_model(SEED)
    model = relaxc.DistributedDataParallel(module, spec=plan, advise=False)
    optimizer = task.new_optimizer(module.parameters(), RATE)
    relaxed = model.attach(optimizer)
    batches = task.batches(dist.get_rank(), dist.get_world_size(), "equal", SEED)
    dist.barrier()
    for _ in range(steps):
        time.sleep(STEP_SECONDS)
        task.loss_of(model, next(batches)).backward()
        optimizer.step()
        optimizer.zero_grad()
    pairings = relaxed.stats()["applied"]
    with relaxed.consensus(), torch.no_grad():
        loss = task.loss_of(module, task.images().held_out).item() if dist.get_rank() == 0 else 0
    model.detach()
    return {"loss": round(loss, 3), "pairings": of_all_ranks(pairings)}


def loss_of_ddp(workers: int, steps: int, rate: float) -> float:
    """Return the held-out loss of DDP. One process trains on the joined batches of all workers, which is the same."""
    model = task.new_model(SEED)
    optimizer = task.new_optimizer(model.parameters(), rate)
    batches = zip(*(task.batches(rank, workers, "equal", SEED) for rank in range(workers)), strict=True)
    for _ in range(steps):
        pixels, labels = map(torch.cat, zip(*next(batches), strict=True))
        task.loss_of(model, (pixels, labels)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return round(task.loss_of(model, task.images().held_out).item(), 3)


def run(spec: str, workers: int, steps: int) -> Row:
    plan = relaxc.compile(spec)
    task.images()
    with crowded():
        row = on_workers(partial(train, plan, steps), workers, NETWORK)
    return row | {"losses_of_ddp": {rate: loss_of_ddp(workers, steps, rate) for rate in RATES_OF_DDP}}


def measure() -> None:
    for workers in WORKERS:
        RESULTS.measure(partial(run, SPEC, workers, STEPS), SPEC, spec=SPEC, workers=workers, steps=STEPS)
