"""Specs that mean the same are lowered to the same program."""

import pytest
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.analysis.summary import split_gradient_exchange
from relaxc.compiler.ir.printer import print_program
from relaxc.compiler.ir.program import Program
from relaxc.compiler.syntax.diagnostics import Source


def program(statements: str) -> Program:
    text = f"algorithm a(scale = 1, plain = 1) {{ state s = 0  {statements} }}\nrelax with a"
    return to_program(pipeline.to_spec(Source("spec", text), {}))


def printed(statements: str) -> str:
    return print_program(program(statements))


@pytest.mark.parametrize(
    "spelling",
    [
        "let g = mean(grad)  grad = g",
        "let a = mean(grad)  let b = a  let c = b  grad = c",
        "let raw = grad  let y = raw  grad = mean(y)",
        "let unused = 2 * grad  grad = mean(grad)",
        "grad = scale * mean(grad / scale) - 0",
        "grad *= scale  grad = mean(grad)",
        "let one = 3 - 2  grad = mean(grad * one)",
        "grad = where(plain, mean(grad), grad)",
        "let a = mean(grad)  let b = mean(grad, compress = 4bit)  grad = where(plain < 1, b, a)",
        "grad = sum(grad) * (1 / workers)",
        "let share = 1 / workers  let total = sum(grad)  grad = share * total",
        "phase never for 0 { grad = 2 * grad }  phase always { grad = mean(grad) }",
        "every 1 { let g = mean(grad)  after 0 { grad = g } }",
    ],
)
def test_each_spelling_of_the_mean_is_the_gradient_exchange(spelling: str) -> None:
    assert printed(f"{spelling}  step") == printed("grad = mean(grad)  step")


def test_statements_that_need_no_gradient_move_behind_the_mean() -> None:
    others = "let m = mix(weight, ring)  every 2 { s += m }"
    assert printed(f"{others}  grad = mean(grad)  step") == printed(f"grad = mean(grad)  {others}  step")


@pytest.mark.parametrize("spelling", ["let g = mean(grad)  grad = g  s += g", "let g = mean(grad)  s += g  grad = g"])
def test_a_mean_that_is_read_again_keeps_its_value_from_before_clipping(spelling: str) -> None:
    assert printed(f"{spelling}  step") == printed("grad = mean(grad)  let g = grad  grad = grad  s += g  step")


@pytest.mark.parametrize(
    "statements",
    [
        "grad = sum(grad) / workers",
        "grad = sum(grad, compress = 8bit) * (1 / workers)",
        "grad = mean(grad) + 0",
        "let raw = grad  grad = mean(grad)  s += raw",
        "s += grad  grad = mean(grad)",
        "let g = mean(grad)  every 2 { grad = g }",
        "let g = mean(grad)  after 1 { grad = g }",
        "let raw = grad  after 1 { grad = mean(raw) }",
        "phase first for 5 { grad = mean(grad) }",
        "grad = where(t < 5, mean(grad), grad)",
    ],
)
def test_a_program_with_another_meaning_has_no_gradient_exchange(statements: str) -> None:
    (body,) = program(f"{statements}  step").bodies
    assert split_gradient_exchange(body.statements)[0] is None


def test_an_exponent_is_constant_also_through_a_let() -> None:
    lets = "let two = 2  let three = two + 1"
    assert printed(f"{lets}  weight -= grad ^ three") == printed(f"{lets}  weight -= grad ^ 3")
