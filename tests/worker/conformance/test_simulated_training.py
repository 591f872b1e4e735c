"""`relaxc simulate` gives the weights of real workers whose loop has a torch optimizer, a schedule and clipping."""

from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from pool import Pool
from verified_programs import to_program

import relaxc
from relaxc.compiler import pipeline
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.tools.simulate.optimizer import warm_up_and_cosine
from relaxc.tools.simulate.simulation import Simulation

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
CLIP = 1.0


class Model(torch.nn.Module):
    """Its gradients point away from random targets. Their norm is above CLIP in some iterations only."""

    def __init__(self) -> None:
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, torch.nn.Parameter(torch.ones(shape)))

    def forward(self, rank: int, iteration: int) -> Any:
        random, size = np.random.default_rng((rank, iteration)), 5.0 ** ((rank + iteration) % 3 - 2)
        return sum(size * (p - torch.tensor(random.normal(size=p.shape))).square().sum() / 2 for p in self.parameters())


def train(rank: int, workers: int, spec: str, optimizer_name: str) -> Any:
    model = Model()
    optimizer = OPTIMIZERS[optimizer_name](model.parameters())
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: warm_up_and_cosine(n, ITERATIONS))
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer)
    for iteration in range(ITERATIONS):
        model(rank, iteration).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    weights = np.concatenate([model.state_dict()[name].numpy().ravel() for name in SHAPES])
    relaxed.detach()
    return weights


def simulated(spec: str, optimizer_name: str, clip: float | None) -> Any:
    task = relaxc.SimulationTask(
        model=Model(),
        batches=lambda rank: [(rank, iteration) for iteration in range(ITERATIONS)],
        loss=lambda model, batch: model(*batch),
        evaluate=lambda model: 0.0,
        optimizer=lambda model: OPTIMIZERS[optimizer_name](model.parameters()),
        schedule=warm_up_and_cosine,
        max_grad_norm=clip,
    )
    simulation = Simulation(task, WORKERS, ITERATIONS)
    list(simulation.run(to_program(pipeline.to_spec(Source("spec", spec), {}))))
    return np.concatenate(simulation.weights, axis=1)


@pytest.mark.parametrize("case", CASES)
def test_simulated_workers_end_with_the_weights_of_real_ones(pool: Pool, case: str) -> None:
    spec, optimizer = CASES[case]
    real = np.stack(pool.run(train, WORKERS, spec, optimizer))
    np.testing.assert_allclose(simulated(spec, optimizer, CLIP), real, atol=1e-5)
    assert np.abs(simulated(spec, optimizer, None) - real).max() > 1e-3, "clipping must matter in this training"
