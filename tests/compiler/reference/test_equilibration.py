"""The meaning of `equilibrate`: weak rows keep their precision, and a change of a scale magnifies no residual."""

import numpy as np
import pytest
import torch
import weak_rows
from verified_programs import to_program
from weak_rows import PRECISE, SPEC, WITHOUT_SCALES, worst_error

from relaxc.compiler import pipeline
from relaxc.compiler.reference.interpreter import Interpreter
from relaxc.plan.equilibration import PERIOD
from relaxc.plan.parameters import Parameter

WORKERS = 3
SMALL = (32, 40)


def interpreter_of(spec: str, parameter: Parameter) -> Interpreter:
    return Interpreter(to_program(pipeline.to_spec(pipeline.read_spec(spec), {})), [parameter], WORKERS)


def mean_of(interpreter: Interpreter, gradients: list[torch.Tensor]) -> torch.Tensor:
    return torch.from_numpy(interpreter.iterate([[each.numpy()] for each in gradients])[0][0]).view_as(gradients[0])


def errors(spec: str, shape: tuple[int, ...]) -> list[float]:
    interpreter, found = interpreter_of(spec, Parameter(0, "weight", shape, "f32")), []
    for step in range(2):
        mean = mean_of(interpreter, [weak_rows.gradient(rank, step, shape) for rank in range(WORKERS)])
        found.append(worst_error(mean, weak_rows.mean(WORKERS, step, shape)))
    return found


@pytest.mark.parametrize("shape", [SMALL, (2, 64, 64)])
def test_weak_rows_are_precise_from_the_second_iteration_on(shape: tuple[int, ...]) -> None:
    first, second = errors(SPEC, shape)
    assert first > 0.9 and second < PRECISE and errors(WITHOUT_SCALES, shape)[1] > 0.9


def test_a_fragment_finds_its_rows() -> None:
    own = slice(60, 1000)
    interpreter = interpreter_of(SPEC, Parameter(0, "weight", (940,), "f32", SMALL, first=own.start))
    for step in range(2):
        mean = mean_of(interpreter, [weak_rows.gradient(rank, step, SMALL).flatten()[own] for rank in range(WORKERS)])
    assert worst_error(mean[20:].view(-1, 40), weak_rows.mean(WORKERS, 1, SMALL)[2:25]) < PRECISE


def test_the_residuals_are_dropped_only_where_a_scale_changes() -> None:
    interpreter = interpreter_of(SPEC, Parameter(0, "weight", SMALL, "f32"))
    signs = torch.randn(WORKERS, *SMALL, generator=torch.Generator().manual_seed(0))
    for step in range(PERIOD + 1):
        sizes = torch.ones(SMALL[0], 1)
        sizes[0], sizes[1] = 1e-4, 1e-4 if step < PERIOD else 1
        mean_of(interpreter, list(signs * sizes))
    assert interpreter.scales[0].factors[0, :3].tolist() == [4096, 1, 1]
    (residuals,) = interpreter.residuals.values()
    for residual in (*residuals.worker, residuals.owner):
        assert np.flatnonzero(~residual.reshape(SMALL).any(1)).tolist() == [1]


@pytest.mark.parametrize("tasks", [2, 3, 5])
def test_a_row_that_is_weak_for_only_one_of_several_tasks_loses_its_scale(tasks: int) -> None:
    interpreter = interpreter_of(SPEC, Parameter(0, "weight", SMALL, "f32"))
    for step in range(PERIOD + 1):
        gradient = torch.ones(SMALL)
        gradient[0] = 1 if step % tasks else 1e-4
        mean_of(interpreter, [gradient] * WORKERS)
    assert interpreter.scales[0].largest == 1
