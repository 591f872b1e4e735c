"""Compute `gamma = auto`: half of the share of a value that the codec keeps (numerics/contraction.py).

gamma is the factor by which an algorithm such as CHOCO-SGD moves towards the neighbours' weights. Half of the
contraction comes close to the values that the authors of CHOCO-SGD use. At twice the contraction training diverges.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from relaxc.compiler.ir.program import Codec
from relaxc.compiler.numerics.contraction import contraction
from relaxc.compiler.spec.builtins import AUTO
from relaxc.compiler.spec.spec import Argument, CodecUse, Use
from relaxc.compiler.syntax.collector import Collector
from relaxc.compiler.syntax.source import Span

SHARE = 0.5
WRITE_A_NUMBER = "write a number, such as 0.4"
USE_ANOTHER_CODEC = "use another codec, such as 4bit, or one whose levels follow the values of a block"


def with_automatic_numbers(use: Use, lowered: Callable[[CodecUse], Codec | None], report: Collector) -> Use:
    """`use` with a number in place of each argument `auto`. `lowered` gives the codec of an argument."""
    automatic = [a for a in use.arguments if a.kind == "number" and a.value == AUTO]
    if not automatic:
        return use
    value = _gamma(use, automatic[0], lowered, report)
    return replace(use, arguments=tuple(replace(a, value=value) if a in automatic else a for a in use.arguments))


def _gamma(use: Use, gamma: Argument, lowered: Callable[[CodecUse], Codec | None], report: Collector) -> float:
    """The value, or any number after an error."""
    codecs = [a for a in use.arguments if a.kind == "codec"]
    message = f"`{gamma.name} = auto` has no value here"
    if len(codecs) != 1:
        label = f"it follows from the codec of the algorithm, which has {'several' if codecs else 'none'}"
        report.error("RX0372", message, _span(use, gamma, gamma), label, WRITE_A_NUMBER)
        return SHARE
    value = codecs[0].value
    codec = lowered(value) if isinstance(value, CodecUse) else None
    if codec is None:
        return SHARE
    kept = contraction(codec)
    if not kept:
        label = f"the compression error of {codec.text} can be larger than the value"
        if kept is None:
            label = f"the compression error of {codec.text} does not depend on the value"
        report.error("RX0372", message, _span(use, codecs[0], gamma), label,
                     WRITE_A_NUMBER if kept is None else USE_ANOTHER_CODEC)  # fmt: skip
    return SHARE * (kept or 1.0)


def _span(use: Use, *arguments: Argument) -> Span:
    """The first of `arguments` that is written in the statement itself, or else the statement."""
    statement = use.span
    for argument in arguments:
        span = argument.span
        if span.source is statement.source and statement.start <= span.start and span.end <= statement.end:
            return span
    return statement.first_line
