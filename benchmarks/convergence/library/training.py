"""One run of the library benchmark: real workers train a task with a spec, and report the held-out loss."""

import math
import os
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist

import relaxc
from benchmarks.convergence.library.trainer import STEPS, Run, Trainer
from benchmarks.support.workers import on_workers
from relaxc.predict.efficiency import ALONE, DDP

__all__ = ["ACCUMULATION", "ALONE", "DDP", "STEPS", "Outcome", "Run", "Trainer", "train"]

ACCUMULATION = "accumulation"
"""Stands for DDP that accumulates `batch_factor` batches for each step."""


@dataclass(frozen=True)
class Outcome:
    """The held-out loss of the average weights, or None if training diverged, and a worker's bytes in a step."""

    loss: float | None
    bytes_per_step: int


def train(run: Run, spec: str) -> Outcome:
    """Train on new processes. `spec` is as `relaxc.compile` takes it."""
    torch.set_num_threads(1)
    worker = partial(_train, Trainer(run), relaxc.compile(spec))
    return on_workers(worker, 1 if run.spec == ALONE else run.workers, run.network)


def _train(trainer: Trainer, plan: "relaxc.Plan") -> Outcome:
    os.environ["RELAXC_HOST"] = f"host{dist.get_rank()}"
    relaxed = plan.attach(trainer.model, trainer.optimizers)
    for step in range(trainer.run.steps):
        trainer.step(step)
    sent = torch.tensor(float(relaxed.stats()["bytes_sent"] - relaxed.stats()["control_bytes"]))
    with relaxed.consensus():
        loss = trainer.held_out_loss()
    relaxed.detach()
    dist.all_reduce(sent)
    per_step = round(sent.item() / dist.get_world_size() / trainer.run.steps)
    return Outcome(round(loss, 4) if math.isfinite(loss) else None, per_step)
