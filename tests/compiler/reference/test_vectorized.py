"""The vectorized interpreter gives the same bits as the interpreter, for every spec."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest
from cases import one_in
from extremes import EXTREMES

from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Program
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.reference.vectorized import VectorizedInterpreter, runs_in_lockstep
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.parameters import Parameter

PARAMETERS = [Parameter(0, "a", (30, 43), "f32"), Parameter(1, "b", (7,), "bf16"), Parameter(2, "c", (), "f64"),
              Parameter(3, "d", (513,), "f16")]  # fmt: skip
SPECS = sorted(folder("specs").glob("*.relax"))
ITERATIONS = 9


class PlainSGD:
    """SGD in numpy, which gives the same bits for one worker and for all at once."""

    def step(self, worker: int, parameter: Parameter, weight: Any, grad: Any) -> Any:
        return self.step_rows(parameter, weight, grad)

    def step_rows(self, parameter: Parameter, weights: Any, grads: Any) -> Any:
        return weights - grads.dtype.type(0.05) * grads

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return 0.05 if name == "lr" else 0.0

    def state(self, worker: int, parameter: Parameter, name: str) -> Any:
        return np.zeros(parameter.elements)


@cache
def program_of(text: str) -> Program:
    return pipeline.to_checked(pipeline.to_spec(Source("t.relax", text), {})).program


def starts() -> list[Any]:
    draw = np.random.default_rng(1)
    return [draw.normal(size=p.elements) for p in PARAMETERS]


def gradients(iteration: int, workers: int) -> list[Any]:
    draw = np.random.default_rng((2, iteration))
    return [draw.normal(size=(workers, p.elements)).astype(np.float32) for p in PARAMETERS]


def same(program: Program, workers: int, iterations: int = ITERATIONS) -> None:
    rules = [PlainSGD() for _ in range(2)]
    slow = Interpreter(program, PARAMETERS, workers, 7, starts(), rules[0])
    quick = VectorizedInterpreter(program, PARAMETERS, workers, 7, starts(), rules[1])
    for iteration in range(iterations):
        grads = gradients(iteration, workers)
        slow.iterate([[rows[w] for rows in grads] for w in range(workers)])
        quick.advance(grads)
        for p in PARAMETERS:
            wanted = np.stack([weights[p.index] for weights in slow.weights])
            assert wanted.tobytes() == quick.rows(p.index).tobytes(), f"{p.name} in iteration {iteration}"
            for w in range(workers):
                for name, value in slow.states(w, p.index).items():
                    found = np.asarray(quick.states(w, p.index)[name], np.asarray(value).dtype)
                    assert np.asarray(value).tobytes() == found.tobytes(), f"{name} of {p.name} in {iteration}"


@pytest.mark.parametrize("path", one_in(14, SPECS), ids=lambda path: path.stem)
def test_every_spec(path: Any) -> None:
    program = program_of(path.read_text())
    if runs_in_lockstep(program):
        same(program, 4)
    else:
        with pytest.raises(ValueError, match="lockstep"):
            VectorizedInterpreter(program, PARAMETERS, 4)


UNEVEN = {
    "extremes": EXTREMES,
    "own weights differ": "algorithm a() { step weight += 0.5 * (mix(weight, chain) - own(chain) * weight) } relax with a",
    "ranks": "algorithm a() { state s = 1  step  s = s + rank * t  weight += 0.001 * s } relax with a",
    "cells": "algorithm a() { state n = 0  step  n = mean(norm(grad))  weight -= 0.1 * grad / (n + 1) } relax with a",
    "numbers": "algorithm a() { state k = 1  step  k = k / 2 + rank  weight *= 1 - 0.01 * min(k, 2) } relax with a",
    "mixed numbers": "algorithm a() { state m = 1  step  m = mix(m * 2, star)  weight += 0.01 * m } relax with a",
    "dither": "relax gradients { compress = absmax(4, rounding = stochastic), feedback = worker }",
    "capped": "relax gradients { compress = 1bit, feedback = capped }",
    "gathered": "relax gradients { compress = quadratic, route = gather, feedback = worker }",
    "near": "algorithm a() { step let q = encode(weight, modulo(8))  weight += mix(q, star) - decode(q) } relax with a",
    "late": "relax gradients { compress = 8bit, delay = 2, feedback = both }",
    "random": "relax weights { topology = random_pairs, every = geometric(2) }",
    "complete": "relax weights { topology = complete, compress = 4bit }",
}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 5])
@pytest.mark.parametrize("which", UNEVEN)
def test_programs_whose_workers_differ(which: str, workers: int) -> None:
    same(program_of(UNEVEN[which]), workers, 5)


def test_hosts() -> None:
    same(program_of("relax weights { topology = hierarchy(ring, inner = 2) }"), 6)


def test_there_is_no_gradient_until_a_delayed_one_is_applied() -> None:
    same(program_of("algorithm a() { let g = grad * 2  after 2 { grad = mean(g) } step } relax with a"), 3)
