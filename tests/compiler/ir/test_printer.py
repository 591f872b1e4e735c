"""Programs as text: printed expressions parse to the same expressions."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.ir.printer import print_expression, print_program, print_selector, print_topology
from relaxc.compiler.ir.program import Apply, Assign, Constant, Expression, Program, Read
from relaxc.compiler.spec.builtins import ELEMENTWISE
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.compiler.syntax.formatter import PRECEDENCE
from relaxc.plan.topology.topology import Topology

WRITTEN = [
    "weight - (grad - lr)", "weight - grad - lr", "(weight - grad) * lr", "weight / (grad / lr)", "-weight ^ 2",
    "(-weight) ^ 2", "weight ^ -lr", "weight ^ grad ^ lr", "(weight ^ grad) ^ lr", "weight * -grad", "-(weight + grad)",
    "-(-weight)", "not weight < grad", "not weight < grad and grad < lr", "(weight or grad) and lr",
    "weight == (grad == lr)", "where(weight >= 0, 1, -1)", "1e-08 * weight", "0.1 + weight", "2.5e+20 * weight",
    "(weight < grad) + 1", "norm(grad) * clamp(weight, -1, 1)", "optimizer.eps * weight", "self_weight(lazy(ring)) * weight",
    "dot(grad + lr, weight * grad)", "dot(grad, 1)",
]  # fmt: skip


def lowered(expressions: Sequence[str]) -> list[Expression]:
    """The IR of expressions that are assigned in the body of an algorithm."""
    body = " ".join(f"weight = {e}" for e in expressions)
    text = f"algorithm a() {{ step {body} }}\nrelax with a"
    (made,) = to_program(pipeline.to_spec(Source("spec", text), {})).bodies
    return [s.value for s in made.statements if isinstance(s, Assign)]


@pytest.mark.parametrize("written", WRITTEN)
def test_parentheses_only_where_needed(written: str) -> None:
    (e,) = lowered([written])
    assert print_expression(e) == written


NAMES = st.sampled_from(["weight", "grad", "lr"]).map(Read)
LEAVES = NAMES | st.floats(0, 1e6).map(lambda v: Constant(float(v)))
UNARY = ["neg", "not", "sqrt", "abs", "floor"]


def grown(parts: st.SearchStrategy[Expression]) -> st.SearchStrategy[Expression]:
    """Larger expressions of `parts`. None has only constants as operands, since those would be folded."""
    two = st.tuples(st.sampled_from(sorted(PRECEDENCE.keys() - {"@"})), NAMES, parts, st.booleans()).map(
        lambda made: Apply(made[0], (made[1], made[2]) if made[3] else (made[2], made[1]))
    )
    one = st.tuples(st.sampled_from(UNARY), parts.filter(lambda e: not isinstance(e, Constant))).map(
        lambda made: Apply(made[0], (made[1],))
    )
    three = st.tuples(NAMES, parts, parts).map(lambda made: Apply("where", made))
    return two | one | three


def no_zero_divisor(e: Expression) -> bool:
    if not isinstance(e, Apply):
        return True
    divides = e.function == "/" and e.arguments[1] == Constant(0.0)
    return not divides and all(map(no_zero_divisor, e.arguments))


@given(st.lists(st.recursive(LEAVES, grown, max_leaves=12).filter(no_zero_divisor), min_size=1, max_size=5))
def test_printed_expressions_parse_to_the_same_expression(expressions: list[Expression]) -> None:
    assert lowered([print_expression(e) for e in expressions]) == expressions


def test_every_function() -> None:
    for function, count in ELEMENTWISE.items():
        (e,) = lowered([f"{function}({', '.join(['weight'] * count)})"])
        assert print_expression(e) == f"{function}({', '.join(['weight'] * count)})"


def test_short_form_of_assignments() -> None:
    text = "algorithm a() { step weight = weight - lr weight = lr - weight weight = weight ^ 2 weight = weight * lr + grad }"
    (body,) = to_program(pipeline.to_spec(Source("spec", f"{text}\nrelax with a"), {})).bodies
    printed = print_program(Program((body,)))
    assert [line.strip() for line in printed.splitlines() if "weight" in line] == [
        "weight -= lr",
        "weight = lr - weight",
        "weight = weight ^ 2",
        "weight = weight * lr + grad",
    ]


def test_topologies_and_selectors() -> None:
    assert print_topology(Topology("lazy", (Topology("shuffled", (Topology("ring"),)),))) == "lazy(shuffled(ring))"
    assert print_topology(Topology("edges", ((0, 1), (1, 2)))) == 'edges("2 edges")'
    assert print_selector(("and", ("name", "a.*"), ("not", ("<", "ndim", 2.0)))) == '"a.*" and not ndim < 2'
