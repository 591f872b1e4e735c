"""Checks the body of an algorithm with the arguments of one use: whether its codecs, periods, delays and numbers are
valid."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from relaxc.compiler.spec.builtins import FUNCTIONS, PERIODS, Where, arity
from relaxc.compiler.spec.constants import ARITHMETIC, number_of
from relaxc.compiler.spec.expression_reader import ValueReader
from relaxc.compiler.spec.parameter_kinds import Site, expected_kinds, sites
from relaxc.compiler.spec.params import names_in, subexpressions
from relaxc.compiler.spec.spec import Argument, Async, Period, Use
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector, truncated
from relaxc.compiler.syntax.diagnostics import Diagnostic, Label
from relaxc.compiler.syntax.formatter import short_text


def check_values(use: Use, report: Collector) -> None:
    """Report the mistakes that these arguments cause in the body."""
    by_name = {argument.name: argument for argument in use.arguments}
    for site in sites(use.definition.body):
        arguments = [by_name[name] for name in dict.fromkeys(names_in(site.value)) if name in by_name]
        notes = tuple(f"`{a.name}` is {_text(a)} in `{truncated(use.title)}`" for a in arguments)
        site_report = Collector(notes=notes)
        _check_site(site, ValueReader(use.names, by_name, site_report))
        for error in site_report.errors:
            report.add_error(_at_argument(error, arguments, use))


def _at_argument(error: Diagnostic, arguments: Sequence[Argument], use: Use) -> Diagnostic:
    """An error in an algorithm of the library, moved to the user's argument that causes it."""
    span = next((a.span for a in arguments if a.span.source is use.span.source), None)
    if span is None or error.labels[0].span.source is use.span.source:
        return error
    return replace(error, labels=(Label(span, error.labels[0].text), *error.labels))


def _check_site(site: Site, reader: ValueReader) -> None:
    before = reader.report.error_count
    for kind, name in expected_kinds(site):
        if kind == "number":
            _check_number(name, reader)
    if reader.report.error_count > before or site.kind == "number":
        return
    if site.kind != "period":
        reader.value(site.kind, site.value)
    elif all(_is_constant(part, reader) for part in subexpressions(site.value)):  # others are known in training only
        reader.period(site.value)


def _check_number(name: tree.Name, reader: ValueReader) -> None:
    """Report a param or parameter that stands in arithmetic and is not a number."""
    argument, help_ = reader.arguments.get(name.name), None
    if name.name in reader.constants:
        value = reader.constants[name.name]
        if value is None or number_of(value) is not None:
            return
        text = short_text(value)
    elif argument is not None:
        text = _text(argument)
        if isinstance(argument.value, Async):
            help_ = "give a number of iterations; `async` can't be used in arithmetic"
    else:
        return
    message = f"`{name.name}` is {text}, which is not a number"
    reader.report.error("RX0209", message, name.span, "arithmetic takes numbers", help_)


def _text(argument: Argument) -> str:
    value = argument.value
    if isinstance(value, Period):
        number = short_text(value.value)
        return number if value.how == "number" else f"{value.how}({number})"
    return "none" if value is None else truncated(str(value))


def _is_constant(part: tree.Expression, reader: ValueReader) -> bool:
    match part:
        case tree.Name(name=name):
            return name in reader.constants or name in reader.arguments
        case tree.Call(function=function):
            return function in PERIODS or (function in FUNCTIONS and arity(function, Where.CONSTANT) is not None)
        case tree.Binary(operator=operator):
            return operator in ARITHMETIC
        case tree.Unary(operator=operator):
            return operator == "-"
    return not isinstance(part, tree.Attribute)
