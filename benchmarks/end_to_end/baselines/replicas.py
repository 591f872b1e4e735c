"""Trains as the other libraries do, with all workers in one process. agreement.py compares with the real libraries.

The weights of all workers are one tensor with a row for each worker, and so are their gradients. Each library is a
function that returns the update of one batch. The update calls `Replicas.step`, and exchanges before or after it.
"""

import math
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.utils import parameters_to_vector

from benchmarks.convergence.problems.problem import WORKERS
from benchmarks.convergence.training import Run, seed_batch
from benchmarks.end_to_end.baselines.libraries import divided
from benchmarks.end_to_end.baselines.settings import Setting

Update = Callable[[int], None]
"""The argument is the number of batches so far."""


class Replicas:
    """The weights and the gradients of all workers, with one optimizer that treats each worker on its own."""

    def __init__(self, run: Run, workers: int) -> None:
        torch.manual_seed(run.seed)
        self.run, self.model = run, run.task.problem.model()
        self.parameters = dict(self.model.named_parameters())
        self.weights = parameters_to_vector(self.parameters.values()).detach().repeat(workers, 1)
        self.gradients = torch.zeros_like(self.weights)
        views = {}
        for worker in range(workers):
            gradients = self.split(self.gradients[worker])
            for name, weight in self.split(self.weights[worker]).items():
                view = views[f"{worker}.{name}"] = nn.Parameter(weight)
                view.grad = gradients[name]
        self.optimizer = run.task.recipe.make_optimizer(views)

    def split(self, rows: Tensor) -> dict[str, Tensor]:
        """Return the view of each parameter in one row or in all rows."""
        parts = rows.split([parameter.numel() for parameter in self.parameters.values()], dim=-1)
        return {
            name: part.unflatten(-1, parameter.shape)
            for part, (name, parameter) in zip(parts, self.parameters.items(), strict=True)
        }

    def backward(self, step: int) -> None:
        """Add the gradients of each worker's batch. One vectorized pass is much faster than a pass for each worker."""
        batches = []
        for worker in range(len(self.weights)):
            seed_batch(self.run, worker, step)
            batches.append(self.run.task.problem.batch(worker, self.model))
        weights = self.weights.detach().requires_grad_()
        losses = torch.vmap(partial(functional_call, self.model, tie_weights=False), randomness="different")
        losses(self.split(weights), tuple(map(torch.stack, zip(*batches, strict=True)))).sum().backward()
        self.gradients += weights.grad

    def step(self) -> None:
        """Clip the gradients of each worker, apply them, and set them to zero."""
        norms = self.gradients.norm(dim=1, keepdim=True)
        self.gradients *= (self.run.task.recipe.clip / (norms + 1e-6)).clamp(max=1)
        self.optimizer.step()
        self.gradients.zero_()


def train(run: Run, setting: Setting) -> float | None:
    """Return the held-out loss of the mean of the workers' weights, or None if the training diverged."""
    torch.set_num_threads(1)
    task, replicas = run.task, Replicas(run, 1 if setting.library == "alone" else WORKERS)
    update = UPDATES[setting.library](replicas, setting)
    for step in range(task.steps):
        for group in replicas.optimizer.param_groups:
            group["lr"] = setting.rate * task.rate * task.recipe.rate_factor(step, task.steps)
        replicas.backward(step)
        update(step + 1)
    replicas.model.load_state_dict(replicas.split(replicas.weights.mean(0)))
    loss = task.problem.held_out_loss(replicas.model)
    return round(loss, 5) if math.isfinite(loss) else None


def alone(replicas: Replicas, _setting: Setting) -> Update:
    return lambda _batches: replicas.step()


def fp16_hook(replicas: Replicas, setting: Setting) -> Update:
    def update(batches: int) -> None:
        if batches % setting.period == 0:
            replicas.gradients[:] = replicas.gradients.mean(0) / setting.period
            replicas.step()

    return update


def post_local_sgd(replicas: Replicas, setting: Setting) -> Update:
    def update(batches: int) -> None:
        replicas.step()
        if batches % setting.period == 0:
            replicas.weights[:] = replicas.weights.mean(0)

    return update


def hivemind(replicas: Replicas, setting: Setting) -> Update:
    """Return the update of the delta rule: a worker adds the mean, and subtracts the weights that it has sent."""
    differences: dict[int, Tensor] = {}

    def update(batches: int) -> None:
        replicas.step()
        replicas.weights += differences.pop(batches, 0)
        if batches % setting.period == 0:
            differences[batches + setting.delay] = replicas.weights.mean(0) - replicas.weights
            replicas.weights += differences.pop(batches, 0)  # if there is no delay

    return update


def torchft(replicas: Replicas, setting: Setting) -> Update:
    """Return the update of Streaming DiLoCo. A fragment is sent `delay` steps before the end of its turn."""
    sizes = [sum(map(torch.numel, part)) for part in divided(list(replicas.parameters.values()), setting.fragments)]
    fragments = replicas.weights.split(sizes, dim=1)
    anchors = [fragment[0].clone() for fragment in fragments]
    velocities, drifts = ([torch.zeros_like(anchor) for anchor in anchors] for _ in range(2))
    turn = setting.period // setting.fragments

    def update(batches: int) -> None:
        replicas.step()
        index = (batches - 1) // turn % setting.fragments
        weights, anchor, velocity, drift = (each[index] for each in (fragments, anchors, velocities, drifts))
        if (batches + setting.delay) % turn == 0:
            drift.copy_(anchor - weights.mean(0))
        if batches % turn == 0:
            momentum = setting.outer_momentum(math.ceil(batches / setting.period))
            velocity.mul_(momentum).add_(drift)
            anchor -= setting.outer_rate * (drift + momentum * velocity)
            weights.copy_(anchor.lerp(weights, setting.keep))

    return update


UPDATES = {each.__name__: each for each in (alone, fp16_hook, post_local_sgd, hivemind, torchft)}
