"""Models, data and training loops for tests of attached plans. They run on the workers of a pool.

Data are a function of the rank and the iteration, so each worker can compute the results of all with plain torch.
"""

import copy
import functools
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import relaxc
from relaxc.attach.attached_plan import AttachedPlan
from relaxc.attach.plan import Plan

Batch = tuple[torch.Tensor, torch.Tensor]
Gradients = list[torch.Tensor | None]

EXACT = "relax gradients"
CODED = "relax gradients { compress = 8bit, feedback = both }"
LATE = "relax gradients { delay = 2, compensate = none }"
EVERYTHING = """
relax gradients for "*.bias" { delay = 1, compensate = none }
relax gradients for "0.*" {
  compress = minmax(4, block = 16, rounding = stochastic), feedback = both, delay = 2, compensate = none
}
relax gradients { compress = absmax(8, block = 8, rounding = stochastic), feedback = both }
"""
"""Codec, both feedbacks, stochastic rounding, and two delays at once."""


def partly_late(names: str) -> str:
    """Return a spec that quantizes all gradients, and delays the gradients of the parameters with these names."""
    late = f'relax gradients for "{names}" {{ compress = quadratic, delay = 1 }}'
    return f"{late}\nrelax gradients {{ compress = quadratic }}"


@functools.cache
def plan(spec: str) -> Plan:
    return relaxc.compile(spec)


def mlp(seed: int = 0, width: int = 16) -> nn.Sequential:
    torch.default_generator.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 5), nn.Tanh(), nn.Linear(5, 3))


def sgd(model: nn.Module, lr: float = 0.1) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9, weight_decay=0.01)


def attach(spec: str, model: nn.Module, **settings: Any) -> AttachedPlan:
    """Attach a plan to `model` with an optimizer whose steps change nothing."""
    return plan(spec).attach(model, torch.optim.SGD(model.parameters(), lr=0.0), **settings)


def without_first_wait(relaxed: AttachedPlan) -> AttachedPlan:
    """Let the first backward pass be like a later one, in which the workers don't compare their checkpoints."""
    relaxed._worker.loads.uncompared = None
    return relaxed


def idle_step(relaxed: AttachedPlan) -> None:
    """Step the optimizer that `attach` has made. A pass without a step counts as dropped."""
    relaxed._worker.training.optimizers[0].step()


def batch(rank: int, iteration: int, rows: int = 4) -> Batch:
    draw = torch.Generator().manual_seed(1000 * rank + iteration)
    return torch.randn(rows, 6, generator=draw), torch.randn(rows, 3, generator=draw)


def loss(model: nn.Module, data: Batch) -> torch.Tensor:
    return nn.functional.mse_loss(model(data[0]), data[1])


def backward(model: nn.Module, rank: int, iteration: int) -> None:
    loss(model, batch(rank, iteration)).backward()


def step(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, iteration: int) -> None:
    optimizer.zero_grad()
    backward(model, rank, iteration)
    optimizer.step()


def save(file: Path, *objects: Any) -> None:
    """Save the states of a model, its optimizer and other objects, as a script for DDP does."""
    file.parent.mkdir(parents=True, exist_ok=True)
    torch.save([item.state_dict() for item in objects], partial := file.with_suffix(f".{os.getpid()}"))
    partial.replace(file)


def load(file: Path, *objects: Any) -> None:
    """Load the file of `save`, if it exists."""
    for item, state in zip(objects, torch.load(file, weights_only=True), strict=True) if file.exists() else ():
        item.load_state_dict(state)


def before_the_program(optimizer: Any, hook: Callable[..., object]) -> None:
    """Call `hook` after the optimizer's update, and before the rest of the program of a plan that is attached."""
    optimizer._optimizer_step_post_hooks.move_to_end(optimizer.register_step_post_hook(hook).id, last=False)


def gradients(model: nn.Module) -> Gradients:
    return [None if p.grad is None else p.grad.detach().clone() for p in model.parameters()]


def weights(model: nn.Module) -> list[torch.Tensor]:
    return [p.detach().clone() for p in model.parameters()]


def mean_alone(model: nn.Module, workers: int, backward: Callable[[nn.Module, int], None]) -> Gradients:
    """Compute the mean gradient without relaxc and without a process group.

    `backward(copy of the model, rank)` is called for each rank. A gradient that no worker has is None.
    """
    all_grads = []
    for rank in range(workers):
        alone = bare_copy(model)
        backward(alone, rank)
        all_grads.append(gradients(alone))
    return [_mean(of_one, workers) for of_one in zip(*all_grads, strict=True)]


def bare_copy(model: nn.Module) -> nn.Module:
    alone = copy.deepcopy(model)
    alone.zero_grad(set_to_none=True)
    return alone


def _mean(grads: Sequence[torch.Tensor | None], workers: int) -> torch.Tensor | None:
    there = [g for g in grads if g is not None]
    return sum((g.double() for g in there), torch.zeros((), dtype=torch.float64)) / workers if there else None


def close(found: Sequence[torch.Tensor | None], wanted: Sequence[torch.Tensor | None], tolerance: float = 1e-6) -> None:
    for a, b in zip(found, wanted, strict=True):
        if a is None or b is None:
            assert a is None and b is None, (a, b)
        else:
            torch.testing.assert_close(a.double(), b.double(), rtol=tolerance, atol=tolerance)


def same(found: Sequence[torch.Tensor | None], wanted: Sequence[torch.Tensor | None]) -> None:
    """Check that the tensors have the same bits."""
    for number, (a, b) in enumerate(zip(found, wanted, strict=True)):
        if a is None or b is None:
            assert a is None and b is None, number
        else:
            assert torch.equal(a, b), f"tensor {number}: {a.flatten()[:5]} and {b.flatten()[:5]}"


def everywhere(found: Sequence[torch.Tensor], workers: int) -> list[list[torch.Tensor]]:
    """Return the tensors of all workers, by rank."""
    import torch.distributed as dist

    gathered: list[Any] = [None] * workers
    dist.all_gather_object(gathered, list(found))
    return gathered


def refused(code: str, call: Callable[[], Any]) -> str:
    """Check that `call` raises an error with this code, and return its message."""
    with pytest.raises(Exception, match=code) as caught:  # only the error code matters, not the class
        call()
    return str(caught.value)
