"""Gives hovers and completions the meaning of each matrix operation, and the shape of a name in an algorithm."""

import re
from collections.abc import Iterator

from relaxc.compiler.analysis.summary import subexpressions_of
from relaxc.compiler.ir.inference import infer_types
from relaxc.compiler.ir.program import Assign, Body, Let, Matrix, Read, flattened, subexpressions
from relaxc.compiler.syntax.diagnostics import Source, Span, SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.plan.extents import describe_extent
from relaxc.tools.editor.analysis import check_file
from relaxc.tools.editor.highlighting import Highlight, highlights

MEANINGS = {
    "@": "`a @ b` is the matrix product. It has the shape (m, n) for the shapes (m, k) and (k, n).",
    ".T": "`a.T` is the transpose of a.",
    "rows": "`rows` is the number of outputs of the parameter's layer.",
    "columns": "`columns` is the number of inputs of the parameter's layer.",
    "random": "`random(m, n)` is a matrix of nearly normal numbers that is equal on all workers.",
    "ones": "`ones(m, n)` is a matrix of ones.",
    "orthonormal": "`orthonormal(a)` has the columns of a after Gram-Schmidt.",
    "unit_columns": "`unit_columns(a)` divides each column of a by its length.",
    "row_norms": "`row_norms(a)` has the length of each row of a, in one column.",
    "singular": "`singular(a, r)` has the first r left singular vectors of a.",
    "newton_schulz": "`newton_schulz(a)` brings the singular values of a near to 1, as Muon does.",
    "dot": "`dot(a, b)` is the sum of the elements of `a * b`. It sends nothing.",
}
EXPLAINED = (Highlight.OPERATOR, Highlight.FUNCTION, Highlight.BUILT_IN_VARIABLE)
DEFINED_NAME = re.compile(r"(?:(?:let|state)\s+)?(\w+)")
"""Matches the start of a statement that defines or assigns a name."""


def meaning_at(source: Source, offset: int) -> tuple[Span, str] | None:
    """Return the span of the word at `offset` and its meaning in Markdown, or None if MEANINGS lacks the word."""
    for highlight, start, end in highlights(source.text):
        if start <= offset < end and highlight in EXPLAINED and (meaning := MEANINGS.get(source.text[start:end])):
            return Span(source, start, end), meaning
    return None


def shape_at(source: Source, offset: int) -> tuple[Span, str] | None:
    """Return the name of a tensor at `offset` and its shape in Markdown, for the first statement that uses it.

    The result is None if there is no such name, if its algorithm has no matrices, or if the spec has an error.
    """
    try:
        bodies = check_file(parse(source)).program.bodies
    except SpecError:
        return None
    for body in filter(_has_matrices, bodies):
        types = infer_types(body)
        for name, span in _names(body):
            if span.source is source and span.start <= offset < span.end and (extent := types[name].extent):
                return span, f"`{span.text}` has the shape {describe_extent(extent)}."
    return None


def _has_matrices(body: Body) -> bool:
    initial = (e for state in body.states for e in subexpressions(state.initial))
    computed = (e for statement in flattened(body.statements) for e in subexpressions_of(statement))
    return any(isinstance(e, Matrix) for e in (*initial, *computed))


def _names(body: Body) -> Iterator[tuple[str, Span]]:
    """Yield each place that defines, assigns or reads a name, with the name that the program has for it."""
    statements = list(flattened(body.statements))
    definitions = (*body.states, *(s for s in statements if isinstance(s, Let | Assign)))
    reads = (e for statement in statements for e in subexpressions_of(statement) if isinstance(e, Read))
    for node in (*definitions, *reads):
        if node.span is not None and (word := DEFINED_NAME.match(node.span.text)):
            yield node.name, Span(node.span.source, node.span.start + word.start(1), node.span.start + word.end(1))
