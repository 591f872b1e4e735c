"""Trains a task with a spec, in the interpreter or on real workers.

A run starts with exact steps and then changes to its plan, as a run under `relaxc run` does. Both loops draw the same
batches for all specs, and evaluate the own weights of rank 0, which its script would save.
"""

import copy
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import relaxc
from benchmarks.convergence.identity import program_of
from benchmarks.convergence.interpreter import KernelInterpreter
from benchmarks.convergence.problems.problem import Problem
from benchmarks.convergence.tasks import Task
from benchmarks.support.workers import on_workers
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.reference.vectorized import Rows
from relaxc.model.trace.module_roles import roles_of
from relaxc.plan.parameters import Parameter
from relaxc.predict.efficiency import ALONE, DDP
from relaxc.tools.simulate.tasks import TorchOptimizer

EXACT_STEPS = 4
"""On a slow link, `relaxc run` switches to a plan after about this many steps."""


@dataclass(frozen=True)
class Run:
    """One training. `seed` selects the first weights and the batches.

    `spec` is as `relaxc.compile` takes it, or ALONE for the first worker with its own batches and no exchange.
    """

    task: Task
    spec: str = DDP
    seed: int = 0

    @property
    def workers(self) -> int:
        return 1 if self.spec == ALONE else self.task.workers

    @property
    def source(self) -> str:
        """The spec to compile."""
        return DDP if self.spec == ALONE else self.spec


class Outcome(NamedTuple):
    """The result of a run."""

    loss: float | None
    """The held-out loss after the last step, or None if the training diverged."""
    batch_losses: Sequence[float] = ()
    """The training loss of rank 0 in each step."""


def train(run: Run) -> Outcome:
    """Train on real workers or in the interpreter, as the task says."""
    torch.set_num_threads(1)
    torch.manual_seed(run.seed)
    model = run.task.problem.model()
    if run.task.on_workers:
        # Load the data and trigger the optimizer's lazy imports before the workers are forked.
        run.task.problem.held_out()
        run.task.recipe.make_optimizer({"unused": nn.Parameter(torch.zeros(1))})
        loss, batch_losses = on_workers(partial(_train_worker, run, model, relaxc.compile(run.source)), run.workers)
    else:
        loss, batch_losses = _train_in_interpreter(run, model)
    return Outcome(round(loss, 5), batch_losses) if math.isfinite(loss) else Outcome(None)


def trained_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}


def seed_batch(run: Run, worker: int, step: int) -> None:
    torch.default_generator.manual_seed((run.seed * run.task.workers + worker + 1) * 1_000_000 + step)


# --- real workers


def _train_worker(run: Run, model: nn.Module, plan: "relaxc.Plan") -> tuple[float, list[float]]:
    task, rank, parameters = run.task, dist.get_rank(), trained_parameters(model)
    optimizer = task.recipe.make_optimizer(parameters)
    wrapped, batch_losses = model, []
    for step in range(task.steps):
        if step == EXACT_STEPS:
            wrapped = relaxc.DistributedDataParallel(model, spec=plan)
        for group in optimizer.param_groups:
            group["lr"] = task.rate * task.recipe.rate_factor(step, task.steps)
        seed_batch(run, rank, step)
        loss = wrapped(*task.problem.batch(rank, model))
        loss.backward()
        batch_losses.append(loss.item())
        if step < EXACT_STEPS:
            for parameter in parameters.values():
                dist.all_reduce(parameter.grad.div_(run.workers))
        if task.recipe.clip is not None:
            nn.utils.clip_grad_norm_(parameters.values(), task.recipe.clip)
        optimizer.step()
        optimizer.zero_grad()
    return task.problem.held_out_loss(model) if rank == 0 else math.nan, batch_losses


# --- the interpreter


def _train_in_interpreter(run: Run, model: nn.Module) -> tuple[float, list[float]]:
    task, named = run.task, trained_parameters(model)
    roles = roles_of(model)
    parameters = [
        Parameter(number, name, tuple(p.shape), "f32", roles=roles[name])
        for number, (name, p) in enumerate(named.items())
    ]
    optimizer = TorchOptimizer(task.recipe.make_optimizer, parameters, task.rate)
    replicas = [_Replica(task.problem, copy.deepcopy(model), worker) for worker in range(run.workers)]

    def start(spec: str, weights: Sequence[np.ndarray]) -> KernelInterpreter:
        return KernelInterpreter(program_of(spec), parameters, run.workers, SEED, weights, optimizer, task.recipe.clip)

    world = start(DDP, [p.detach().numpy() for p in named.values()])
    for step in range(task.steps):
        if step == EXACT_STEPS:
            world = start(run.source, world.weights[0])
        optimizer.factor = task.recipe.rate_factor(step, task.steps)
        own = [world.rows(p.index) for p in parameters]
        if not all(np.isfinite(rows).all() for rows in own):
            return math.nan, []
        gradients = []
        for replica in replicas:
            seed_batch(run, replica.worker, step)
            gradients.append(replica.gradients(own))
        with np.errstate(all="ignore"):
            world.advance([np.stack(rows) for rows in zip(*gradients, strict=True)])
    replicas[0].load([world.rows(p.index) for p in parameters])
    return task.problem.held_out_loss(replicas[0].model), replicas[0].batch_losses


class _Replica:
    """The model of one simulated worker. It has its own buffers, and gets its weights from the interpreter."""

    def __init__(self, problem: Problem, model: nn.Module, worker: int) -> None:
        self.problem, self.model, self.worker = problem, model, worker
        self.batch_losses: list[float] = []
        self._parameters = list(trained_parameters(model).values())

    def load(self, weights: Sequence[Rows]) -> None:
        for parameter, rows in zip(self._parameters, weights, strict=True):
            parameter.data = torch.from_numpy(rows[self.worker]).view(parameter.shape)

    def gradients(self, weights: Sequence[Rows]) -> list[np.ndarray]:
        """Load this worker's weights, draw a batch, and return its gradients."""
        self.load(weights)
        loss = self.model(*self.problem.batch(self.worker, self.model))
        self.batch_losses.append(loss.item())
        return [gradient.numpy().ravel() for gradient in torch.autograd.grad(loss, self._parameters)]
