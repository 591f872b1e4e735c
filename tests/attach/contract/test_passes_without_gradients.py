"""Loops that use a pass under `no_grad()` in their step train under `late_updates` as well as other loops do."""

from collections.abc import Callable

import pytest
import torch
from pool import Pool
from torch import nn
from torch.nn import functional

import relaxc
from benchmarks.convergence.problems.problem import WORKERS
from benchmarks.convergence.tasks import TASKS
from benchmarks.convergence.training import Run, seed_batch, trained_parameters
from relaxc.predict.efficiency import measured

pytestmark = pytest.mark.slow

CHUNKS = 2


class Embeddings(nn.Module):
    """Returns the embeddings of both towers of the task `contrastive`, and leaves the loss to the loop."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.towers = model.towers

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        halves = images.view(len(images), 2, -1).unbind(1)
        return torch.stack(
            [functional.normalize(tower(x), dim=1) for tower, x in zip(self.towers, halves, strict=True)], 1
        )


def cached_gradients(model: nn.Module, images: torch.Tensor, _labels: torch.Tensor) -> None:
    """Compute the gradient of a contrastive loss in chunks (Gao et al. 2021), as sentence-transformers does."""
    with torch.no_grad():
        embeddings = torch.cat([model(chunk) for chunk in images.chunk(CHUNKS)])
    upper, lower = embeddings.requires_grad_().unbind(1)
    functional.cross_entropy(10 * upper @ lower.T, torch.arange(len(images))).backward()
    for chunk, gradient in zip(images.chunk(CHUNKS), embeddings.grad.chunk(CHUNKS), strict=True):
        model(chunk).backward(gradient)


def whole_batch(model: nn.Module, *batch: torch.Tensor) -> None:
    model(*batch).backward()


LOOPS: dict[str, tuple[Callable[[nn.Module], nn.Module], Callable[..., None]]] = {
    "contrastive": (Embeddings, cached_gradients),
    "policy": (lambda model: model, whole_batch),  # The task draws each batch from the model.
}


def held_out_loss(rank: int, _workers: int, name: str, spec: str, steps: int, seed: int) -> float:
    task, (part_to_wrap, backward) = TASKS[name], LOOPS[name]
    torch.manual_seed(seed)
    model = task.problem.model()
    wrapped = relaxc.DistributedDataParallel(part_to_wrap(model), spec=spec)
    optimizer = task.recipe.make_optimizer(trained_parameters(model))
    for step in range(steps):
        for group in optimizer.param_groups:
            group["lr"] = task.rate * task.recipe.rate_factor(step, steps)
        seed_batch(Run(task, seed=seed), rank, step)
        backward(wrapped, *task.problem.batch(rank, model))
        nn.utils.clip_grad_norm_(model.parameters(), task.recipe.clip)
        optimizer.step()
        optimizer.zero_grad()
    wrapped.detach()
    return task.problem.held_out_loss(model)


@pytest.mark.optimized
@pytest.mark.parametrize("name", LOOPS)
def test_the_loop_is_within_the_range_of_efficiencies_of_late_updates(pool: Pool, name: str) -> None:
    def total_loss(spec: str, steps: int) -> float:
        return sum(pool.run(held_out_loss, WORKERS, name, spec, steps, seed)[0] for seed in range(2))

    steps = TASKS[name].steps
    assert total_loss("late_updates", steps) < total_loss("allreduce", round(measured("late_updates").low * steps))
