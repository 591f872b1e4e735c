"""Compares the optimized paths of a program with the interpreter, in numpy."""

import random
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from path_runner import PathRunner

from relaxc.compiler.ir.inference import LOCAL, ReplicationFacts, replication_facts
from relaxc.compiler.ir.program import (
    Program,
)
from relaxc.compiler.numerics.codecs import round_to
from relaxc.compiler.passes.build_paths import to_paths
from relaxc.compiler.reference.async_schedule import APPLY, DROP, WAIT, ArrivalModel, AsyncRound, FixedDelay
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter


class Script(FixedDelay):
    """Random arrival times, which depend on the exchange only. With `drops` some exchanges never complete."""

    def __init__(self, seed: int, drops: bool) -> None:
        super().__init__()
        self.seed, self.drops = seed, drops

    def status(self, exchange: AsyncRound, iteration: int, complete: bool) -> str:
        key = (self.seed, exchange.worker, exchange.block, exchange.round, iteration)
        chance = random.Random(repr(key)).random()
        if self.drops and not exchange.neighbours and chance < 0.05:
            return DROP
        return APPLY if complete and chance < 0.6 else WAIT


class Descent:
    """An optimizer whose state changes with each step."""

    def __init__(self) -> None:
        self.steps: dict[tuple[int, int], int] = {}

    def step(self, worker: int, parameter: Parameter, weight: Any, grad: Any) -> Any:
        key = worker, parameter.index
        self.steps[key] = self.steps.get(key, 0) + 1
        with np.errstate(all="ignore"):
            return weight - weight.dtype.type(0.125) * grad

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return 0.125 if name == "lr" else 0.75

    def state(self, worker: int, parameter: Parameter, name: str) -> Any:
        real = np.float64 if parameter.dtype == "f64" else np.float32
        return np.full(parameter.elements, 0.5 * self.steps.get((worker, parameter.index), 0), real)


def check_agreement(program: Program, workers: int, seed: int, dtype: str = "f32") -> None:
    """Compare the paths with the interpreter for three vectors, of which one is empty."""
    parameters = [Parameter(n, f"p{n}", (size,), dtype) for n, size in enumerate((9, 0, 33))]
    compare_paths(program, parameters, workers, seed, 12)


def compare_paths(
    program: Program,
    parameters: Sequence[Parameter],
    workers: int,
    seed: int,
    iterations: int,
    arrivals: Callable[[], ArrivalModel] = FixedDelay,
) -> None:
    """Check that Interpreter and PathRunner have the same weights, states and residuals after every iteration, bit for
    bit. Also check that the values which the compiler calls replicated are equal on all workers."""
    facts = [replication_facts(body) for body in program.bodies]
    draw = np.random.default_rng(seed)
    start = [drawn(draw, p) for p in parameters]
    before = Interpreter(program, parameters, workers, seed, start, Descent(), arrivals=arrivals())
    after = PathRunner(to_paths(program), parameters, workers, seed, start, Descent(), arrivals())
    for _ in range(iterations):
        grads = [[None if draw.random() < 0.1 else drawn(draw, p) for p in parameters] for _ in range(workers)]
        if grads[0][0] is not None and draw.random() < 0.1:
            grads[0][0][:1] = np.nan
            facts = []  # A state keeps its old value in place of a NaN, and that value may be local.
        results = before.iterate(grads)
        for index, body in enumerate(before.bodies):
            if facts and body is not None:
                assert_replicated(facts[body], before, index, [of_worker[index] for of_worker in results])
        after.iterate(grads)
        for worker in range(workers):
            for p in parameters:
                assert_same(before.weights[worker][p.index], after.weights[worker][p.index])
                expected, found = before.states(worker, p.index), after.states(worker, p.index)
                assert expected.keys() == found.keys()
                for name in expected:
                    assert_same(expected[name], found[name])
    for key, residuals in before.residuals.items():
        if key in after.residuals:
            for one, other in zip(residuals.worker, after.residuals[key].worker, strict=True):
                assert_same(one, other)
            assert_same(residuals.owner, after.residuals[key].owner)
        else:
            assert not residuals.owner.any() and not any(r.any() for r in residuals.worker)


def assert_replicated(facts: ReplicationFacts, interpreter: Interpreter, index: int, grads: Sequence[Any]) -> None:
    """Check the facts for parameter `index`, whose gradient on each worker is in `grads`."""
    claims = facts.states | {"weight": max(facts.weight.values()), "grad": facts.gradient}
    first, *others = (
        interpreter.states(worker, index) | {"weight": interpreter.weights[worker][index], "grad": grad}
        for worker, grad in enumerate(grads)
    )
    for name in (name for name, replication in claims.items() if replication < LOCAL):
        for other in others:
            np.testing.assert_array_equal(other[name], first[name], f"{name} is not replicated")


def assert_same(expected: Any, found: Any) -> None:
    """Check that two arrays have the same bits. All NaN are equal."""
    expected, found = np.asarray(expected), np.asarray(found)
    assert expected.shape == found.shape and expected.dtype == found.dtype
    canonical = [np.where(np.isnan(x), x.dtype.type(np.nan), x) for x in (expected, found)]
    assert canonical[0].tobytes() == canonical[1].tobytes(), f"{expected} is not {found}"


def drawn(draw: np.random.Generator, parameter: Parameter) -> Any:
    real = np.float64 if parameter.dtype == "f64" else np.float32
    values = draw.standard_normal(parameter.elements) * 10.0 ** draw.integers(-2, 2)
    return round_to(values.astype(real), parameter.dtype)
