"""Trains the wide models with PowerSGD, in one process. agreement.py compares this training with torch's hook.

Low-rank compression slows convergence far more for a narrow model than for a wide model. So the low-rank methods take
their step counts from a model that is as wide as the timed model, GPT-2.
"""

from functools import partial
from itertools import product

import torch
from torch import nn

from benchmarks.convergence.tasks import TASKS
from benchmarks.convergence.training import EXACT_STEPS, Run, seed_batch, trained_parameters
from benchmarks.end_to_end.baselines.settings import POWERSGD_RESULTS, RANKS, WIDE_TASKS
from benchmarks.support.results import Row

RESULTS = POWERSGD_RESULTS


def measure() -> None:
    def row(task: str, rank: int) -> Row:
        return {"loss": train(Run(TASKS[task]), rank)}

    for task, rank in product(WIDE_TASKS, RANKS):
        RESULTS.measure(partial(row, task, rank), task=task, rank=rank)


class Compressor:
    """Replaces the gradient of a matrix by PowerSGD's approximation, with error feedback and warm start.

    PowerSGD is linear in each worker's gradient and residual, so their means are enough (Vogels et al. 2019).
    """

    def __init__(self, matrix: nn.Parameter, rank: int) -> None:
        self.matrix, self.residual = matrix, torch.zeros_like(matrix)
        self.right = torch.randn(matrix.shape[1], rank)

    def compress(self) -> None:
        self.residual += self.matrix.grad
        left = torch.linalg.qr(self.residual @ self.right).Q
        self.right = self.residual.T @ left
        self.residual -= torch.mm(left, self.right.T, out=self.matrix.grad)


def train(run: Run, rank: int) -> float:
    """Return the held-out loss after a training with PowerSGD. The first steps are exact, as for relaxc's specs."""
    torch.set_num_threads(1)
    torch.manual_seed(run.seed)
    task, model = run.task, run.task.problem.model()
    parameters = trained_parameters(model)
    optimizer = task.recipe.make_optimizer(parameters)
    compressors = [Compressor(parameter, rank) for parameter in parameters.values() if parameter.ndim == 2]
    for step in range(task.steps):
        for group in optimizer.param_groups:
            group["lr"] = task.rate * task.recipe.rate_factor(step, task.steps)
        for worker in range(task.workers):
            seed_batch(run, worker, step)
            (model(*task.problem.batch(worker, model)) / task.workers).backward()
        if step >= EXACT_STEPS:
            for compressor in compressors:
                compressor.compress()
        nn.utils.clip_grad_norm_(parameters.values(), task.recipe.clip)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    return round(task.problem.held_out_loss(model), 5)
