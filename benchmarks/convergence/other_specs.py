"""Measures the statistical efficiency of specs outside the recommended set.

The specs train on real workers, without tuning. Only the runs that other_specs.jsonl lacks, or whose program has
changed, are measured. The asynchronous specs need root or user namespaces.
"""

import argparse
import hashlib
import os
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist

import relaxc
from benchmarks.convergence.efficiency import steps_for
from benchmarks.support.identity import identity
from benchmarks.support.results import Results, Row, parse_arguments
from benchmarks.support.trainer import TASKS, Trainer
from benchmarks.support.workers import on_workers
from relaxc.predict.efficiency import ALONE, DDP, WORKERS

RESULTS = Results.beside(__file__)
STEPS, LONG_STEPS = 1000, 4000
SPECS_ON_ALL_TASKS = (
    "relax gradients { compress = 8bit }",
    "relax gradients { compress = quadratic }",
    "relax gradients { delay = 1 }",
    "relax updates",
)
"""These specs run on all tasks, so that relaxc can print an efficiency for them."""
ASYNCHRONOUS = ("swarm", "swarm_8bit", "adpsgd", "async_average", "async_bytegrad")
SLOW_LINK = "20Mbps, 25ms"
"""The link of the asynchronous specs. The other specs run over loopback, since their losses don't depend on time."""


class Run(NamedTuple):
    """One training run. `spec` is as `relaxc.compile` takes it, or ALONE for one worker."""

    spec: str
    task: str = "gpt"
    steps: int = STEPS


DDP_RUNS = (
    *(Run(DDP, task, steps) for task in TASKS for steps in (STEPS // 4, STEPS // 2, STEPS)),
    *(Run(DDP, steps=steps) for steps in (2 * STEPS, LONG_STEPS)),
)
"""With these runs, a loss is converted into a number of steps."""
COMPARED_RUNS = (
    *(Run(spec, task) for spec in (*SPECS_ON_ALL_TASKS, ALONE) for task in TASKS),
    *(Run(spec) for spec in ("diloco", *ASYNCHRONOUS)),
    *(Run(spec, steps=LONG_STEPS) for spec in ("relax updates", "diloco", ALONE)),
)


def saved(run: Run) -> Row:
    return RESULTS.one(**run._asdict())


def efficiency(run: Run) -> float:
    """Return the efficiency of a saved run, which is at most 1, or 0 if the run diverged."""
    of_ddp = (each for each in DDP_RUNS if each.task == run.task and each.steps <= 2 * run.steps)
    ddp_curve, loss = [(each.steps, saved(each)["loss"]) for each in of_ddp], saved(run)["loss"]
    return 0.0 if loss is None else round(min(steps_for(loss, ddp_curve) / run.steps, 1.0), 2)


def hash_of(spec: str, task_name: str) -> str:
    """Return a hash of the spec's program and of the task's settings. It doesn't cover the model and the data."""
    task = TASKS[task_name]
    inputs = f"{identity(_source(spec), WORKERS)}{task.rate, task.batch, task.clips}"
    return hashlib.sha256(inputs.encode()).hexdigest()[:12]


def is_outdated(row: Row) -> bool:
    return row["hash"] != hash_of(row["spec"], row["task"])


def _source(spec: str) -> str:
    return DDP if spec == ALONE else spec


def train(run: Run) -> Row:
    """Train on new processes. Return the held-out loss of the average weights, and a worker's bytes in a step."""
    task = TASKS[run.task]
    if run.task == "gpt2" and run.steps < STEPS:  # the warm-up is too short for the task's rate
        task = replace(task, rate=task.rate / 2)
    worker = partial(_train_worker, Trainer(task, run.steps), relaxc.compile(_source(run.spec)))
    loss, sent = on_workers(worker, 1 if run.spec == ALONE else WORKERS, SLOW_LINK if run.spec in ASYNCHRONOUS else "")
    return {"loss": loss, "bytes_per_step": round(sent / run.steps)}


def _train_worker(trainer: Trainer, plan: relaxc.Plan) -> tuple[float | None, float]:
    os.environ["RELAXC_HOST"] = f"host{dist.get_rank()}"
    relaxed = plan.attach(trainer.model, trainer.optimizer)
    trainer.train(trainer.model)
    sent = torch.tensor(float(relaxed.stats()["bytes_sent"] - relaxed.stats()["control_bytes"]))
    with relaxed.consensus():
        loss = trainer.held_out_loss()
    relaxed.detach()
    dist.all_reduce(sent)
    return loss, sent.item() / dist.get_world_size()


def measure() -> None:
    RESULTS.forget(is_outdated)
    for run in (*DDP_RUNS, *COMPARED_RUNS):
        RESULTS.measure(partial(train, run), **run._asdict(), hash=hash_of(run.spec, run.task))


if __name__ == "__main__":
    parse_arguments(argparse.ArgumentParser(description=__doc__), RESULTS)
    torch.set_num_threads(1)
    measure()
