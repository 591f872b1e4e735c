"""The paths of programs with matrices give the interpreter's bits, for chosen specs and for random programs."""

from __future__ import annotations

import random

import numpy as np
import pytest
from cases import short_or_full
from matrix_specs import MATRIX_SPECS
from path_runner import PathRunner
from reference_runs import program_of

from relaxc.compiler import pipeline
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.compiler.syntax.diagnostics import SpecError
from relaxc.plan.parameters import Parameter

PARAMETERS = [Parameter(0, "w", (5, 3), "f32", roles=("transposed",))]
WORKERS, ITERATIONS = 2, 5
SIDES = ("rows", "columns", "2")
Shape = tuple[str, str]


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


class Writer:
    """Writes a random algorithm whose shapes fit."""

    def __init__(self, seed: int) -> None:
        self.draw = random.Random(seed)
        self.states = {"whole": ("rows", "columns"), "q": ("columns", "2"), "p": ("rows", "2")}
        self.names = {**self.states, "weight": ("rows", "columns"), "grad": ("rows", "columns")}
        self.lets = 0

    def matrix(self, shape: Shape, depth: int) -> str:
        named = [name for name, each in self.names.items() if each == shape]
        named += [f"{name}.T" for name, each in self.names.items() if each[::-1] == shape]
        if depth == 0:
            return self.draw.choice(named or [f"random({shape[0]}, {shape[1]})"])
        inner, other = self.draw.choice(SIDES), (self.draw.choice(SIDES), self.draw.choice(SIDES))

        def part(of: Shape = shape) -> str:
            return self.matrix(of, self.draw.randrange(depth))

        forms = [
            lambda: f"({part((shape[0], inner))} @ {part((inner, shape[1]))})",
            lambda: f"({part((shape[0], inner))} @ {part((inner, shape[1]))} / rows)",
            lambda: f"({part()} - {part()} / 2)",
            lambda: f"({part()} / (1 + norm({part(other)})))",
            lambda: f"(row_norms({part((shape[0], inner))}) @ ones(1, {shape[1]}))",
            lambda: f"orthonormal({part()})",
            lambda: f"mean({part()}{self.draw.choice(['', ', compress = 8bit'])})",
        ]
        return self.draw.choice(forms)()

    def statements(self, targets: list[str], has_blocks: bool = True) -> str:
        lines = []
        for _ in range(self.draw.randint(1, 3)):
            kind = self.draw.random()
            if kind < 0.35:
                shape = self.draw.choice(list(self.states.values()))
                value, self.lets = self.matrix(shape, 2), self.lets + 1
                self.names[f"v{self.lets}"] = shape
                lines.append(f"let v{self.lets} = {value}")
            elif kind < 0.85 or not has_blocks:
                name = self.draw.choice(targets)
                lines.append(f"{name} {self.draw.choice(['=', '+='])} {self.matrix(self.names[name], 2)}")
            else:
                outer, header = dict(self.names), self.draw.choice(["every 2", "after 1"])
                lines.append(f"{header} {{\n{self.statements([n for n in targets if n != 'grad'], False)}\n}}")
                self.names = outer
        return "\n".join(lines)

    def algorithm(self) -> str:
        states = "state whole = 0\nstate q = orthonormal(random(columns, 2))\nstate p = weight @ q / 2"
        before, after = self.statements([*self.states, "grad"]), self.statements([*self.states, "weight"])
        return f"algorithm a {{\n{states}\nwhole += grad\n{before}\nstep\n{after}\n}}\nrelax with a"


@pytest.mark.slow
def test_the_paths_of_random_programs() -> None:
    count, refused = short_or_full(25, 400), 0
    for seed in range(count):
        try:
            compare(Writer(seed).algorithm())
        except SpecError:
            refused += 1
    assert refused < count / 3
