"""Random programs: the vectorized interpreter has the same bits as the interpreter in all weights, states and
residuals."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from cases import examples
from fuzzing.case import Case
from fuzzing.generator import random_case
from fuzzing.stages import REFUSED, verdict_of
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from path_agreement import Descent, assert_same, drawn

from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.reference.vectorized import VectorizedInterpreter
from relaxc.plan.parameters import Parameter


class RowDescent(Descent):
    def step_rows(self, parameter: Parameter, weights: Any, grads: Any) -> Any:
        rows = [
            super(RowDescent, self).step(w, parameter, *row) for w, row in enumerate(zip(weights, grads, strict=True))
        ]
        return np.stack(rows)


@pytest.mark.slow
@settings(max_examples=examples(60), suppress_health_check=list(HealthCheck))
@given(st.integers(0, 2**31))
def test_both_interpreters_give_the_same_bits(seed: int) -> None:
    case = random_case(seed)
    assume("async" not in case.spec and verdict_of(Case.checked, case).kind != REFUSED)
    program, parameters, workers = case.checked().program, case.parameters, case.loop.workers
    draw = np.random.default_rng(seed)
    start = [drawn(draw, p) for p in parameters]
    slow = Interpreter(program, parameters, workers, seed, start, Descent())
    quick = VectorizedInterpreter(program, parameters, workers, seed, start, RowDescent())
    for _ in range(6):
        grads = [np.stack([drawn(draw, p) for _ in range(workers)]) for p in parameters]
        slow.iterate([[rows[w] for rows in grads] for w in range(workers)])
        quick.advance(grads)
        for p in parameters:
            assert_same(np.stack([of[p.index] for of in slow.weights]), quick.rows(p.index))
            for w in range(workers):
                for name, value in slow.states(w, p.index).items():
                    assert_same(np.ravel(value), np.ravel(quick.states(w, p.index)[name]))
    for key, residuals in slow.residuals.items():
        for one, other in zip(residuals.worker, quick.residuals[key].worker, strict=True):
            assert_same(one, other)
        assert_same(residuals.owner, quick.residuals[key].owner)
