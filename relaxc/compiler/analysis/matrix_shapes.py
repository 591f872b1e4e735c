"""Checks that the shapes of matrices fit. Two sides are equal if they are written alike, so no model is needed."""

from typing import NamedTuple

from relaxc.compiler.analysis.summary import TypedBody, async_statements, span_of
from relaxc.compiler.ir.inference import type_of
from relaxc.compiler.ir.program import Apply, Assign, Expression, Let, Matrix, children, subexpressions
from relaxc.compiler.syntax.diagnostics import Collector, Label, Span
from relaxc.plan.enums import Extent
from relaxc.plan.extents import describe_extent

TRANSPOSE = "`a.T` is the transpose of a"
NO_BROADCAST = f"nothing is broadcast; `a @ b` is the product of two matrices, and {TRANSPOSE}"


class _Mismatch(NamedTuple):
    message: str
    span: Span
    help: str


def check_matrices(typed: TypedBody, report: Collector) -> None:
    """Report only the first mismatch, since the shapes of later values follow from it."""
    definitions: list[Let | Assign] = [Assign(s.name, s.initial, span=s.span) for s in typed.body.states]
    definitions += [s for s in typed.statements if isinstance(s, Let | Assign)]
    first = next((e for s in definitions for e in subexpressions(s.value) if isinstance(e, Matrix)), None)
    if first is None:
        return
    if after := next(async_statements(typed.body.statements), None):
        message, help_ = "an algorithm with `after async` can't use matrices", "delay by a number of iterations"
        report.error("RX0387", message, span_of(first), "", help_, [Label(span_of(after).first_line, "asynchronous")])
        return
    mismatches = [_in_expression(typed, s.value) or _in_assignment(typed, s) for s in definitions]
    if mismatch := next(filter(None, mismatches), None):
        report.error("RX0386", mismatch.message, mismatch.span, help=mismatch.help)


def _extent(typed: TypedBody, e: Expression) -> Extent | None:
    return type_of(e, typed.types).extent


def _in_assignment(typed: TypedBody, statement: Let | Assign) -> _Mismatch | None:
    own, given = typed.types[statement.name].extent, _extent(typed, statement.value)
    if own is None or given in (None, own):
        return None
    name = f"`{statement.name}`" if statement.name in ("weight", "grad") else typed.body.mention(statement.name)
    message = f"{name} has the shape {describe_extent(own)}, and gets a value of the shape {describe_extent(given)}"
    return _Mismatch(message, span_of(statement), f"a shape never changes; {TRANSPOSE}")


def _in_expression(typed: TypedBody, e: Expression) -> _Mismatch | None:
    """Return the innermost mismatch."""
    if inner := next(filter(None, (_in_expression(typed, part) for part in children(e))), None):
        return inner
    extents = [_extent(typed, part) for part in children(e)]
    known = [extent for extent in extents if extent is not None]
    match e:
        case Apply(function=function) if len(set(known)) > 1:
            shapes = " and ".join(map(describe_extent, dict.fromkeys(known)))
            return _Mismatch(f"`{function}` needs equal shapes, and gets {shapes}", span_of(e), NO_BROADCAST)
        case Matrix(function=function) if None in extents:
            message = f"`{'.T' if function == 'T' else function}` needs a matrix, and gets a number"
            help_ = "multiply a number with `*`; a state gets a shape from its value, such as random(columns, 4)"
            return _Mismatch(message, span_of(e), help_)
        case Matrix(function="@") if known[0][1] != known[1][0]:
            message = f"`@` can't multiply {describe_extent(known[0])} by {describe_extent(known[1])}"
            return _Mismatch(message, span_of(e), f"the two inner sides must be equal; {TRANSPOSE}")
    return None
