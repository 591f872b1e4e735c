"""Spec -> Program: the body of each statement, with its arguments substituted."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from relaxc.compiler.ir.program import Assign, Body, Program, Selector, State
from relaxc.compiler.ir.shapes import infer_types
from relaxc.compiler.lowering.default_gamma import with_automatic_numbers
from relaxc.compiler.lowering.expressions import Codecs, EncodingIds, Expressions
from relaxc.compiler.lowering.leading_mean import with_leading_mean
from relaxc.compiler.lowering.statements import Statements
from relaxc.compiler.spec.builtins import RESULT
from relaxc.compiler.spec.params import name_span
from relaxc.compiler.spec.spec import Spec, Use
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector
from relaxc.kinds import Shape


def lower(spec: Spec) -> Program:
    """Return the program of `spec`. Raises SpecError with all errors in text order."""
    report = Collector()
    program = lower_uses(spec.uses, report)
    report.finish()
    return program


def lower_uses(uses: Sequence[Use], report: Collector) -> Program:
    """Return a program with a body for each use. If `report` has an error, the program is incomplete."""
    encoding_ids, codecs = EncodingIds(), Codecs(report)
    return Program(tuple(_body(use, encoding_ids, codecs, report) for use in uses))


def _body(use: Use, encoding_ids: EncodingIds, codecs: Codecs, report: Collector) -> Body:
    use = with_automatic_numbers(use, codecs.lowered, report)
    expressions = Expressions(use, encoding_ids, codecs, report)
    states = tuple(_states(use, expressions))
    lowered = Statements(expressions).block(use.definition.body)
    result = next((s for s in lowered if isinstance(s, Assign) and s.name == RESULT), None)
    statements = with_leading_mean(tuple(s for s in lowered if s is not result))
    selector = None if use.selector is None else lower_selector(use.selector)
    is_own = use.definition.span.source is use.span.source
    title = name_span(use.definition, "algorithm") if is_own else None
    return with_state_shapes(Body(selector, states, statements, use.span, title, result))


def _states(use: Use, expressions: Expressions) -> Iterator[State]:
    """The states in text order, so that an initial value can read the states above it. `with_state_shapes` sets their
    shapes."""
    for statement in use.definition.body:
        if isinstance(statement, tree.State):
            name = expressions.names.bind(statement.name)
            initial = expressions.initial(statement.value)
            yield State(name, initial, Shape.TENSOR, expressions.span_of(statement))


def with_state_shapes(body: Body) -> Body:
    """`body` with the shape of each state: the largest shape that is ever assigned to it."""
    forms = infer_types(body)
    states = tuple(replace(state, shape=forms[state.name].shape) for state in body.states)
    return replace(body, states=states)


def lower_selector(e: tree.Expression) -> Selector:
    """The plain-data form (ir/program.py) of a selector that has been checked."""
    match e:
        case tree.String(value=value):
            return ("name", value)
        case tree.Unary(operator="not", operand=operand):
            return ("not", lower_selector(operand))
        case tree.Binary(operator="and" | "or" as operator, left=left, right=right):
            return (operator, lower_selector(left), lower_selector(right))
        case tree.Binary(operator=operator, left=left, right=right):
            return (operator, _operand(left), _operand(right))
    raise AssertionError(f"not a selector: {e}")


def _operand(e: tree.Expression) -> object:
    match e:
        case tree.Number(value=value):
            return value
        case tree.Unary(operator="-", operand=tree.Number(value=value)):
            return -value
        case tree.String(value=value):
            return ("text", value)
        case tree.Name(name="name" | "ndim" | "numel" | "dtype" as field):
            return field
        case tree.Name(name=name):
            return ("text", name)
    raise AssertionError(f"not an operand of a selector: {e}")
