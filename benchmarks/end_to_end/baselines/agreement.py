"""Trains a short run with each real library on real workers, and with its equivalent in one process."""

import json
import sys
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.convergence.problems.problem import WORKERS
from benchmarks.convergence.tasks import TASKS
from benchmarks.convergence.training import Run, seed_batch
from benchmarks.end_to_end.baselines import libraries, powersgd, replicas
from benchmarks.end_to_end.baselines.settings import AGREEMENT, FAST_TASK, OUR_OUTER_OPTIMIZER, Setting
from benchmarks.step_time.steps.timing import prepare
from benchmarks.support.environments import in_environment
from benchmarks.support.results import Row
from benchmarks.support.workers import on_workers

RESULTS = AGREEMENT
RUN = Run(replace(TASKS[FAST_TASK], steps=96))
SETTINGS = (
    Setting("torchft", 12, fragments=4, overlap=1.0, keep=0.5, **OUR_OUTER_OPTIMIZER),
    Setting("hivemind", 8, overlap=1.0),
    Setting("post_local_sgd", 8),
    Setting("powersgd", rank=4),
    Setting("fp16_hook", 4),
)


def measure() -> None:
    def losses(setting: Setting) -> Row:
        real = in_environment(setting.library, __name__, setting.changes())
        return real | {"equivalent": loss_of_equivalent(setting)}

    for setting in SETTINGS:
        RESULTS.measure(partial(losses, setting), setting=setting.changes())


def loss_of_equivalent(setting: Setting) -> float | None:
    return powersgd.train(RUN, setting.rank) if setting.library == "powersgd" else replicas.train(RUN, setting)


def first_model(run: Run) -> nn.Module:
    torch.manual_seed(run.seed)
    return run.task.problem.model()


class RealLoop:
    """The training of one real worker. It has the attributes of `libraries.Loop`."""

    def __init__(self, run: Run, model: nn.Module) -> None:
        self.module = self.model = model
        self.run, self.parameters, self.scale = run, list(self.model.parameters()), 1
        self.optimizer = run.task.recipe.make_optimizer(dict(self.model.named_parameters()))

    def train_batch(self, step: int, accumulated: int = 1) -> None:
        """Compute the gradients of a batch, and apply them if `accumulated` batches are complete."""
        task, is_complete = self.run.task, (step + 1) % accumulated == 0
        for group in self.optimizer.param_groups:
            group["lr"] = task.rate * task.recipe.rate_factor(step, task.steps)
        seed_batch(self.run, dist.get_rank(), step)
        with nullcontext() if is_complete else self.module.no_sync():
            (self.module(*task.problem.batch(dist.get_rank(), self.model)) / accumulated).backward()
        if is_complete:
            nn.utils.clip_grad_norm_(self.parameters, task.recipe.clip)
            self.optimizer.step()
            self.optimizer.zero_grad()


def train(run: Run, setting: Setting) -> float:
    """Return the held-out loss of the mean of the workers' weights."""

    def on_worker() -> float:
        loop = RealLoop(run, first_model(run))
        with getattr(libraries, setting.library)(loop, setting):
            for step in range(run.task.steps):
                loop.train_batch(step, setting.accumulated)
        for parameter in loop.parameters:
            dist.all_reduce(parameter.data.div_(WORKERS))
        return round(run.task.problem.held_out_loss(loop.model), 5)

    prepare([], 1)
    run.task.problem.held_out()  # loads the data once, for all forked workers
    return on_workers(on_worker, WORKERS)


if __name__ == "__main__":  # in the environment of a library
    print(json.dumps({"real": train(RUN, Setting(**json.loads(sys.argv[1])))}))
