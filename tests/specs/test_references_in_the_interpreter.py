"""The interpreter, which defines the meaning of programs, against tests/specs/references/."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cases import one_in
from reference_runs import Weights, close, program_of, reference, simulated, steps_for, text_of, with_links
from references.harness.team import Setup, problem, rate, setup, start
from references.harness.variants import FIVE, VARIANTS
from route_messages import MessageInterpreter

from relaxc.compiler.codegen.plan import SEED
from relaxc.plan.parameters import Parameter

NAMES = sorted({*FIVE, "hierarchical", "moniqua"} - {"demo"})
"""Cosine transforms of 64 x 64 elements are slow in Python, so demo is tested as a variant with smaller blocks."""


class Sgd:
    """The optimizer of torch, as a rule of the interpreter."""

    def __init__(self, of: Setup) -> None:
        self.of, self.rate = of, rate(0)
        self.buffers: dict[tuple[int, int], Any] = {}

    def step(self, worker: int, parameter: Parameter, weight: Any, grad: Any) -> Any:
        key, grad = (worker, parameter.index), grad + self.of.decay * weight
        self.buffers[key] = grad if key not in self.buffers else self.of.momentum * self.buffers[key] + grad
        return weight - self.rate * self.buffers[key]

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        effective = self.of.decay / (1 - self.of.momentum)
        decays = {"weight_decay": self.of.decay, "effective_weight_decay": effective}
        return {"lr": self.rate, "is_adaptive": 0, **decays}[name]

    def state(self, worker: int, parameter: Parameter, name: str) -> Any:
        assert name == "second_moment", f"these specs read no {name}"
        return np.zeros(parameter.elements)


def interpreted(spec: str, of: Setup, workers: int, steps: int) -> Weights:
    parameters = [Parameter(number, str(number), shape, "f64") for number, shape in enumerate(of.shapes)]
    starts, sgd = [start(p.index, p.shape).numpy() for p in parameters], Sgd(of)
    interpreter = MessageInterpreter(program_of(spec), parameters, workers, SEED, starts, sgd)
    problems = [[problem(rank, p.index, p.shape) for p in parameters] for rank in range(workers)]
    made: Weights = [[] for _ in range(workers)]
    for step in range(steps):
        sgd.rate = rate(step)
        interpreter.iterate([gradients(*of_rank) for of_rank in zip(interpreter.weights, problems, strict=True)])
        for rank, weights in enumerate(interpreter.weights):
            made[rank].append([w.reshape(p.shape).copy() for w, p in zip(weights, parameters, strict=True)])
    return made


def gradients(weights: list[Any], problems: list[Any]) -> list[Any]:
    return [a.numpy() * (w.reshape(a.shape) - b.numpy()) for w, (a, b) in zip(weights, problems, strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_spec(name: str) -> None:
    of, workers = reference(name), 5 if name in FIVE else 4
    settings = getattr(of, "SETTINGS", {})
    spec, steps = text_of(name), steps_for(settings)
    close(interpreted(spec, setup(of), workers, steps), simulated(spec, of, settings, workers, steps))


@pytest.mark.slow
@pytest.mark.parametrize("variant", one_in(4, list(VARIANTS)))
def test_a_variant(variant: str, tmp_path: Path) -> None:
    this = VARIANTS[variant]
    spec, of, workers = with_links(this.text, this.links, tmp_path), reference(this.of), this.workers[-1]
    steps = steps_for(this.settings)
    close(interpreted(spec, setup(of), workers, steps), simulated(spec, of, this.settings, workers, steps))
