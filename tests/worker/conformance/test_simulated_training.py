"""`relaxc simulate` gives the weights of real workers whose loop has a torch optimizer, a schedule and clipping."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from pool import Pool
from verified_programs import to_program

import relaxc
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter
from relaxc.tools.simulate.tasks import LoadedTask, warm_up_and_cosine
from relaxc.tools.simulate.training import weights_by_iteration

pytestmark = pytest.mark.slow

WORKERS, ITERATIONS = 3, 12
SHAPES = {"weight": (4, 6), "bias": (4,)}
OPTIMIZERS = {
    "adamw": partial(torch.optim.AdamW, lr=0.05, weight_decay=0.1),
    "without decay": partial(torch.optim.AdamW, lr=0.05, weight_decay=0.0),
    "adafactor": partial(torch.optim.Adafactor, lr=0.05),
}
CASES = {
    "gradients": ("relax gradients", "adamw"),
    "compressed and delayed gradients": ("relax gradients { compress = 8bit, delay = 1 }", "adamw"),
    "weights": ("relax weights { topology = ring, every = 2 }", "adamw"),
    "updates": ("relax updates { every = 3 }", "adamw"),
    "momentum": ("relax momentum { warmup = 4 }", "without decay"),
    "replicated and local gradients": ("relax gradients for ndim < 2\nrelax with local_sgd { period = 3 }", "adamw"),
    "a state of the optimizer": (
        "algorithm a() { grad = mean(2 * grad)  step  weight -= lr * optimizer.exp_avg } relax with a",
        "adamw",
    ),
    "an optimizer that is not elementwise": ("relax weights { topology = ring, every = 2 }", "adafactor"),
}


class Targets:
    """The gradients point away from random targets. Their norm is above `clip` in some iterations only."""

    clip = 1.0

    def __init__(self, optimizer: str) -> None:
        self.make_optimizer: Any = OPTIMIZERS[optimizer]

    def optimizer(self, parameters: Mapping[str, torch.nn.Parameter]) -> Any:
        return self.make_optimizer(parameters.values())

    def weights(self) -> dict[str, Any]:
        return {name: np.ones(shape, np.float32) for name, shape in SHAPES.items()}

    def gradient(self, worker: int, iteration: int, weights: Mapping[str, Any]) -> dict[str, Any]:
        random, size = np.random.default_rng((worker, iteration)), 5.0 ** ((worker + iteration) % 3 - 2)
        return {name: (size * (w - random.normal(size=w.shape))).astype(np.float32) for name, w in weights.items()}

    def loss(self, weights: Mapping[str, Any]) -> float:
        return 0.0


class Model(torch.nn.Module):
    """Its gradients are those of the task."""

    def __init__(self, task: Targets) -> None:
        super().__init__()
        self.task = task
        for name, array in task.weights().items():
            self.register_parameter(name, torch.nn.Parameter(torch.from_numpy(array)))

    def forward(self, rank: int, iteration: int) -> Any:
        gradients = self.task.gradient(rank, iteration, {n: p.detach().numpy() for n, p in self.named_parameters()})
        return sum((p * torch.from_numpy(gradients[name])).sum() for name, p in self.named_parameters())


def train(rank: int, workers: int, spec: str, optimizer_name: str) -> Any:
    task = Targets(optimizer_name)
    model = Model(task)
    optimizer = task.optimizer(dict(model.named_parameters()))
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: warm_up_and_cosine(n, ITERATIONS))
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer)
    for iteration in range(ITERATIONS):
        model(rank, iteration).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), task.clip)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    weights = np.concatenate([model.state_dict()[name].numpy().ravel() for name in SHAPES])
    relaxed.detach()
    return weights


def simulated(spec: str, task: Targets) -> Any:
    parameters = tuple(Parameter(n, name, shape, "f32") for n, (name, shape) in enumerate(SHAPES.items()))
    loaded = LoadedTask(task, "targets", parameters, tuple(array.ravel() for array in task.weights().values()))
    program = to_program(pipeline.to_spec(Source("spec", spec), {}))
    *_, last = weights_by_iteration(program, loaded, WORKERS, ITERATIONS, SEED)
    return np.concatenate(last, axis=1)


@pytest.mark.parametrize("case", CASES)
def test_simulated_workers_end_with_the_weights_of_real_ones(pool: Pool, case: str) -> None:
    spec, optimizer = CASES[case]
    real, task = np.stack(pool.run(train, WORKERS, spec, optimizer)), Targets(optimizer)
    np.testing.assert_allclose(simulated(spec, task), real, atol=1e-5)
    task.clip = 1e9
    assert np.abs(simulated(spec, task) - real).max() > 1e-3, "clipping must matter in this training"
