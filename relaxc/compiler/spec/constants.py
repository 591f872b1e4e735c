"""Constant folding: replaces the names of params by their values and evaluates arithmetic while a spec is checked."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from relaxc.compiler.spec.builtins import FIELDS, FUNCTIONS, SCOPE, Where, arguments_text, arity
from relaxc.compiler.spec.spec import Value
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean
from relaxc.compiler.syntax.formatter import short_text
from relaxc.compiler.syntax.source import Span
from relaxc.protocol.scalar_expressions import evaluate

ARITHMETIC = ("+", "-", "*", "/", "^")

PERCENT = 100
MAX_EXACT_INTEGER = 2**53

ParamValues = Mapping[str, tree.Expression | None]
"""The values of the params defined so far. None stands for a param whose definition has an error, which is reported."""


def fold(e: tree.Expression, params: ParamValues, report: Collector) -> tree.Expression | None:
    """`e` with the values of its params and evaluated arithmetic. Report an error and return None if that fails.

    Names that are no params, comparisons, `and`, `or`, `not` and calls of codecs stay as they are.
    """
    match e:
        case tree.Name():
            return _param(e, params)
        case tree.Unary():
            return _unary(e, fold(e.operand, params, report), params, report)
        case tree.Binary():
            return _binary(e, fold(e.left, params, report), fold(e.right, params, report), params, report)
        case tree.Call():
            return _call(e, params, report)
        case tree.Attribute():
            help_ = "use constants and params in a clause"
            report.error("RX0209", f"`{formatter.expression(e)}` is not known before training", e.span, help=help_)
            return None
        case _:
            return e


def number_of(e: tree.Expression) -> float | None:
    """The number of a literal: 0.01 for 1%, 8 for 8bit, 2 for 2steps. None for any other expression."""
    match e:
        case tree.Number(value=value) | tree.Quantity(value=value, unit="bit" | "step"):
            return value
        case tree.Quantity(value=value, unit="%"):
            return value / PERCENT
    return None


def value_of(e: tree.Expression) -> Value:
    """The value of a number without a unit, and the text of any other constant."""
    return int_if_whole(e.value) if isinstance(e, tree.Number) else formatter.expression(e)


def int_if_whole(value: float) -> int | float:
    return int(value) if value.is_integer() and abs(value) < MAX_EXACT_INTEGER else value


def number_node(value: float, span: Span) -> tree.Number:
    return tree.Number(span, value, formatter.number(value))


def _param(e: tree.Name, params: ParamValues) -> tree.Expression | None:
    """The value of a param with the span of its name, so that errors point to the use."""
    value = params.get(e.name, e)
    return None if value is None else replace(value, span=e.span)


def _unary(
    e: tree.Unary, operand: tree.Expression | None, params: ParamValues, report: Collector
) -> tree.Expression | None:
    if operand is None:
        return None
    if e.operator == "not":
        return replace(e, operand=operand)
    if isinstance(operand, tree.Quantity):
        return replace(operand, value=-operand.value, span=e.span)
    number = _number(operand, params, report)
    return None if number is None else number_node(-number.value, e.span)


def _binary(
    e: tree.Binary, left: tree.Expression | None, right: tree.Expression | None, params: ParamValues, report: Collector
) -> tree.Expression | None:
    if left is None or right is None:
        return None
    if e.operator not in ARITHMETIC:
        return replace(e, left=left, right=right)
    return _evaluated(e.operator, [left, right], e, params, report)


def _call(e: tree.Call, params: ParamValues, report: Collector) -> tree.Expression | None:
    arguments = [value for a in e.arguments if (value := fold(a, params, report)) is not None]
    keywords = [replace(k, value=value) for k in e.keywords if (value := fold(k.value, params, report)) is not None]
    if len(arguments) + len(keywords) < len(e.arguments) + len(e.keywords):
        return None
    count = arity(e.function, Where.CONSTANT) if e.function in FUNCTIONS else None
    if count is None:
        return replace(e, arguments=tuple(arguments), keywords=tuple(keywords))
    if len(arguments) != count[0] or keywords:
        message = f"`{e.function}` takes {arguments_text(*count)}"
        report.error("RX0107", message, e.span, f"{len(arguments) + len(keywords)} given")
        return None
    return _evaluated(e.function, arguments, e, params, report)


def _evaluated(
    function: str, arguments: list[tree.Expression], e: tree.Expression, params: ParamValues, report: Collector
) -> tree.Number | None:
    """The value of an operator or function, as a number at the span of `e`."""
    numbers = [number.value for a in arguments if (number := _number(a, params, report)) is not None]
    if len(numbers) < len(arguments):
        return None
    if function in ("/", "mod") and numbers[1] == 0:
        report.error("RX0208", "division by zero", e.span)
        return None
    value = evaluate((function, *numbers), {})
    if not math.isfinite(value):
        report.error("RX0208", f"`{short_text(e)}` has no finite value", e.span)
        return None
    return number_node(value, e.span)


def _number(e: tree.Expression, params: ParamValues, report: Collector) -> tree.Number | None:
    """`e` as an operand of arithmetic: a number, or a percentage (1% is 0.01). Report anything else."""
    if isinstance(e, tree.Quantity) and e.unit == "%":
        return number_node(e.value / PERCENT, e.span)
    if isinstance(e, tree.Number):
        return e
    _report_not_a_number(e, params, report)
    return None


def _report_not_a_number(e: tree.Expression, params: ParamValues, report: Collector) -> None:
    text = short_text(e)
    if text in FIELDS:
        help_ = f"compare it with a constant: {text} < 2"
        report.error("RX0209", f"`{text}` can't be used in arithmetic", e.span, help=help_)
    elif text in SCOPE:
        report.error("RX0209", f"`{text}` is not known before training", e.span, help="use constants and params")
    elif isinstance(e, tree.Name):
        report.error("RX0105", f"no param `{text}`", e.span, "arithmetic takes numbers and params",
                     did_you_mean(text, params) or f"define it above: param {text} = ...")  # fmt: skip
    else:
        report.error("RX0209", f"`{text}` is not a plain number", e.span, "arithmetic takes numbers without a unit")
