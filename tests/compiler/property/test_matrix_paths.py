"""The paths of programs with matrices give the interpreter's bits."""

import numpy as np
import pytest
from matrix_specs import MATRIX_SPECS
from path_runner import PathRunner
from reference_runs import program_of

from relaxc.compiler import pipeline
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.parameters import Parameter

PARAMETERS = [Parameter(0, "w", (5, 3), "f32", roles=("transposed",))]
WORKERS, ITERATIONS = 2, 5


class Descent:
    def step(self, worker: int, parameter: Parameter, weight: np.ndarray, grad: np.ndarray) -> np.ndarray:
        return weight - grad / 8

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        return 1 / 8

    def state(self, worker: int, parameter: Parameter, name: str) -> np.ndarray:
        raise AssertionError(name)


def compare(text: str) -> None:
    program, draw = program_of(text), np.random.default_rng(0)
    weights = [draw.normal(size=p.elements) for p in PARAMETERS]
    interpreter = Interpreter(program, PARAMETERS, WORKERS, 1, weights, Descent())
    paths = PathRunner(pipeline.to_paths(program), PARAMETERS, WORKERS, 1, weights, Descent())
    for _ in range(ITERATIONS):
        grads = [[draw.normal(size=p.elements) for p in PARAMETERS] for _ in range(WORKERS)]
        interpreter.iterate(grads)
        paths.iterate(grads)
        np.testing.assert_array_equal(paths.weights, interpreter.weights, text)
        for name, value in interpreter.states(1, 0).items():
            np.testing.assert_array_equal(paths.states(1, 0)[name], value, text)


@pytest.mark.parametrize("name", MATRIX_SPECS)
def test_the_paths_of_a_spec(name: str) -> None:
    compare(MATRIX_SPECS[name])


@pytest.mark.parametrize("value", ["grad", "lr * grad.T", "grad @ ones(columns, 2)"])
def test_a_state_can_start_from_a_state_that_gets_its_shape_later(value: str) -> None:
    states = "state first = 1  state second = 2 * first  state third = second"
    compare(f"algorithm a {{ {states}  weight -= mean(grad) * norm(first + third)  first = {value} }}\nrelax with a")
