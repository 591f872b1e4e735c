"""Measures how much each algorithm learns in a step, with the method of benchmarks/convergence/library."""

import math
from dataclasses import replace
from functools import partial

import relaxc
from benchmarks.convergence.library.tasks import TASKS
from benchmarks.convergence.library.trainer import Run, Trainer
from benchmarks.papers.bagua.models import LSTM
from benchmarks.papers.bagua.settings import ALONE, QADAM_WARM_UP, WORKERS
from benchmarks.support.workers import on_workers

TASK_OF_MODEL = {
    "transformer": TASKS["gpt"],
    "CNN": TASKS["cnn"],
    "LSTM": replace(TASKS["gpt"], description="an LSTM with AdamW", model=partial(LSTM, 48, 1), rate=0.02),
}
QADAM_RATES = {"transformer": 0.008, "CNN": 0.008, "LSTM": 0.02}
"""The learning rates of `qadam`, which replaces the task's optimizer. For the LSTM it is the task's rate for AdamW."""


def run_of(algorithm: str, model: str, steps: int, period: int | None = None) -> Run:
    """Return the settings of a training.

    With a `period`, `async_average` starts an average once in this many steps, and applies it one step before the
    next start, as it does on a network. Its result then doesn't depend on the speed of this machine.
    """
    run = Run(algorithm, model, steps, WORKERS)
    if algorithm == ALONE:
        return replace(run, spec="allreduce", workers=1)
    if algorithm == "qadam":
        spec = f"relax with qadam {{ warmup = {round(QADAM_WARM_UP * steps)}, eps = 1e-4 }}"
        return replace(run, spec=spec, rate=QADAM_RATES[model])
    if period is None:
        return run
    return replace(run, spec=f"relax with {algorithm} {{ period = {period}, late = {period - 1} }}")


def held_out_loss(run: Run) -> float | None:
    """Train on new processes. Return the held-out loss of the average weights, or None if training has diverged."""
    trainer = Trainer(run, TASK_OF_MODEL[run.task])
    loss = on_workers(partial(_train, trainer, relaxc.compile(run.spec)), run.workers)
    return round(loss, 4) if math.isfinite(loss) else None


def _train(trainer: Trainer, plan: relaxc.Plan) -> float:
    trainer.module = wrapper = relaxc.DistributedDataParallel(trainer.model, spec=plan, advise=False)
    relaxed = wrapper.attach(trainer.optimizer)
    for step in range(trainer.run.steps):
        trainer.step(step)
    with relaxed.consensus():
        loss = trainer.held_out_loss()
    wrapper.detach()
    return loss
