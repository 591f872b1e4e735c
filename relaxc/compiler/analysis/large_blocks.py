"""Warns of codecs and norms that treat a whole tensor as one block, which is slow on a GPU (RX0384).

Only `relaxc check` shows this warning, since a spec doesn't say where it runs. `attach` knows the device and the
tensors, and has its own warning (runtime/setup/large_blocks.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from relaxc.compiler.ir.program import (
    Assign,
    Body,
    Encode,
    Exchange,
    Let,
    Program,
    Reduce,
    flattened,
    subexpressions,
)
from relaxc.compiler.syntax.collector import Collector
from relaxc.compiler.syntax.diagnostics import Diagnostic
from relaxc.protocol.message_layout import LARGE_FOR_THREAD_BLOCK

SIZES = (LARGE_FOR_THREAD_BLOCK + 1, 1 << 40)
"""The elements of the smallest large tensor, and of a very large one."""
REMEDY = "`relaxc explain RX0384` shows the same codec with blocks; on a CPU, or with `offload=True`, nothing is slow"


def large_block_warnings(program: Program) -> tuple[Diagnostic, ...]:
    """Return a warning for each statement whose kernels may give a large tensor to one thread block."""
    report = Collector()
    for number, body in enumerate(program.bodies):
        causes = list(dict.fromkeys(_whole_tensor_operations(body)))
        if causes and body.span is not None and _may_govern_large(body, program.bodies[:number]):
            message = f"on a GPU, one thread block works on a whole tensor for {' and '.join(causes)}"
            label = f"slow for tensors with more than {LARGE_FOR_THREAD_BLOCK} elements"
            report.warn("RX0384", message, body.span.first_line, label, f"use a codec `per block(4096)`: {REMEDY}")
    return report.finish()


def _whole_tensor_operations(body: Body) -> Iterator[str]:
    for statement in flattened(body.statements):
        for e in subexpressions(statement.value) if isinstance(statement, Let | Assign) else ():
            if isinstance(e, Reduce):
                yield "`norm`"
            elif isinstance(e, Exchange | Encode) and e.codec is not None and e.codec.layout.unit != "block":
                yield f"`{e.codec.text.partition('(')[0]}`"


def _may_govern_large(body: Body, earlier: Sequence[Body]) -> bool:
    return any(
        _matches(body.selector, size) is not False and not any(_matches(other.selector, size) for other in earlier)
        for size in SIZES
    )


def _matches(selector: Any, elements: int) -> bool | None:
    """Whether a selector matches the parameters with so many elements. None if that depends on more than their size."""
    match selector:
        case None:
            return True
        case ("not", inner):
            return None if (value := _matches(inner, elements)) is None else not value
        case ("and" | "or" as kind, *parts):
            values, decisive = {_matches(part, elements) for part in parts}, kind == "or"
            return decisive if decisive in values else None if None in values else not decisive
        case (comparison, "numel", limit):
            from relaxc.protocol.parameters import COMPARE  # `relaxc check` imports as little as it can

            return COMPARE[comparison](elements, limit)
    return None
