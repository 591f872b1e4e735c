"""Trains a small model with each algorithm, to measure how much the algorithm learns in a step."""

from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import nn

import relaxc
from benchmarks.papers.bagua.models import LSTM
from benchmarks.papers.bagua.settings import ALONE, QADAM_WARM_UP, WORKERS
from benchmarks.support.trainer import TASKS, Task, Trainer
from benchmarks.support.workers import on_workers

TASK_OF_MODEL = {
    "transformer": TASKS["gpt"],
    "CNN": TASKS["cnn"],
    "LSTM": replace(TASKS["gpt"], model=partial(LSTM, 48, 1), rate=0.02),
}
QADAM_RATES = {"transformer": 0.008, "CNN": 0.008, "LSTM": 0.02}
"""The learning rates of `qadam`, which replaces the task's optimizer. For the LSTM it is the task's rate for AdamW."""


class Run(NamedTuple):
    """The settings of a training."""

    spec: str
    task: Task
    steps: int
    workers: int = WORKERS


def run_of(algorithm: str, model: str, steps: int, period: int | None = None) -> Run:
    """Return the settings of a training.

    With a `period`, `async_average` starts an average once in this many steps, and applies it one step before the
    next start, as it does on a network. Its result then doesn't depend on the speed of this machine.
    """
    task = TASK_OF_MODEL[model]
    if algorithm == ALONE:
        return Run("allreduce", task, steps, workers=1)
    if algorithm == "qadam":
        spec = f"relax with qadam {{ warmup = {round(QADAM_WARM_UP * steps)}, eps = 1e-4 }}"
        return Run(spec, replace(task, optimizer=_plain_sgd, rate=QADAM_RATES[model]), steps)
    if period is None:
        return Run(algorithm, task, steps)
    return Run(f"relax with {algorithm} {{ period = {period}, late = {period - 1} }}", task, steps)


def _plain_sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters())


def held_out_loss(run: Run) -> float | None:
    """Train on new processes. Return the held-out loss of the average weights, or None if training has diverged."""
    return on_workers(partial(_train, Trainer(run.task, run.steps), relaxc.compile(run.spec)), run.workers)


def _train(trainer: Trainer, plan: relaxc.Plan) -> float | None:
    wrapper = relaxc.DistributedDataParallel(trainer.model, spec=plan, advise=False)
    relaxed = wrapper.attach(trainer.optimizer)
    trainer.train(wrapper)
    with relaxed.consensus():
        loss = trainer.held_out_loss()
    wrapper.detach()
    return loss
