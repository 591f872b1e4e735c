"""Warns of algorithms that need a long run or another setting (RX0334).

The text of the warning is a comment directly above the algorithm, or above a `relax` statement:

    # Caution: a `momentum` of 0.9 needs hundreds of rounds. In a shorter run, set it to 0.5.
    algorithm diloco(period = 50, rate = 0.7, momentum = 0.9) { ... }

A statement that sets a parameter which the comment names in backticks gets no warning, since its author has made the
choice. If the comment names no parameter, setting any parameter has this effect.
"""

from __future__ import annotations

import re

from relaxc.compiler.spec.spec import Spec, Use
from relaxc.compiler.syntax.collector import Collector, join_words
from relaxc.compiler.syntax.source import Span

CODE = "RX0334"
MARK = "Caution:"


def caution_above(span: Span) -> str | None:
    """Return the text after `Caution:` in the comment that ends directly above `span`, or None if there is none."""
    words: list[str] = []
    for line in reversed(span.source.text[: span.start].split("\n")[:-1]):
        if not line.startswith("#"):
            break
        words[:0] = line[1:].split()
        if words[:1] == [MARK]:
            return " ".join(words[1:])
    return None


def warn_of_cautions(use: Use, report: Collector) -> None:
    """Report the cautions of a statement and of its algorithm."""
    if caution := caution_above(use.span):
        help_ = "to silence this warning, write the statement in your own spec, without the comment above it"
        report.warn(CODE, caution, use.span.first_line, help=help_)
    if caution := caution_above(use.definition.span):
        parameters = [parameter.name for parameter in use.definition.parameters]
        settings = [name for name in parameters if name in re.findall(r"`(\w+)`", caution)] or parameters
        if _set_by_statement(use).isdisjoint(settings):
            names = join_words([f"`{name}`" for name in settings])
            help_ = f"to silence this warning, set {names} in the statement, to any value"
            report.warn(CODE, caution, use.span.first_line, help=help_ if settings else None)


def _set_by_statement(use: Use) -> set[str]:
    """Return the parameters whose values don't come from their defaults."""
    defaults = {p.name: p.default.span for p in use.definition.parameters if p.default is not None}
    return {argument.name for argument in use.arguments if argument.span != defaults.get(argument.name)}


def cautions_of(spec: Spec) -> tuple[str, ...]:
    """Return the spec's warnings of this kind as the sentences that `attach` shows."""
    return tuple(
        f"[{CODE}] `{warning.labels[0].span.text}`: {warning.message}" + (f" ({warning.help})" if warning.help else "")
        for warning in spec.warnings
        if warning.code == CODE
    )
