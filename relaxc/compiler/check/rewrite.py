"""Rewrites a spec: sets clauses of its `relax` statements, and writes `--set` values into its params."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from relaxc.compiler.check.knobs import KNOBS
from relaxc.compiler.spec.builtins import AUTO
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source, Span

CODECS = ("none", "bf16", "8bit", "4bit")
"""The codecs that `compress = auto` chooses from, beginning with the most exact one."""

Edits = Mapping[int, Mapping[str, str | None]]
"""New values of clauses by the index of a statement, such as {0: {"compress": "4bit"}}. None removes a clause."""


def statements_of(file: tree.File) -> list[tree.Relax]:
    """Return the `relax` statements of a file."""
    return [item for item in file.items if isinstance(item, tree.Relax)]


def clause_of(statement: tree.Relax, knob: str) -> tree.Clause | None:
    """Return the clause that sets `knob`, under any name of this knob."""
    parameters = KNOBS[statement.quantity].parameters if statement.quantity in KNOBS else {}
    parameter = parameters.get(knob, knob)
    return next((c for c in statement.clauses or () if parameters.get(c.key, c.key) == parameter), None)


def open_codecs(file: tree.File) -> list[int]:
    """Return the indices of the statements with `compress = auto`."""
    return [n for n, statement in enumerate(statements_of(file)) if _is_auto(clause_of(statement, "compress"))]


def open_routes(file: tree.File) -> list[int]:
    """Return the indices of the statements with `route = auto`, which is also the default."""
    return [
        n for n, statement in enumerate(statements_of(file))
        if statement.quantity in KNOBS and "route" in KNOBS[statement.quantity].parameters
        and ((clause := clause_of(statement, "route")) is None or _is_auto(clause))
    ]  # fmt: skip


def _is_auto(clause: tree.Clause | None) -> bool:
    return clause is not None and isinstance(clause.value, tree.Name) and clause.value.name == AUTO


def edited(file: tree.File, edits: Edits) -> tree.File:
    """Apply `edits` to a syntax tree. Spans still refer to the old text, so diagnostics show the user's text.

    Raises:
        SpecError: If a new value is no expression.
    """
    statements = iter([_with_clauses(item, edits.get(n, {})) for n, item in enumerate(statements_of(file))])
    return replace(file, items=tuple(next(statements) if isinstance(i, tree.Relax) else i for i in file.items))


def rewritten(file: tree.File, edits: Edits) -> Source:
    """Return the text of `edited(file, edits)`. Everything outside of the changed statements keeps its text."""
    pairs = zip(statements_of(file), statements_of(edited(file, edits)), strict=True)
    changes = [(old.span, formatter.statement(new)) for old, new in pairs if new != old]
    return Source(file.source.name, _spliced(file.source.text, changes))


def with_settings(source: Source, settings: Mapping[str, str]) -> str:
    """Return the text of `source` with the values of `settings` (`--set`) written into its params.

    Raises:
        SpecError: If the text has syntax errors.
    """
    params = [item for item in parse(source).items if isinstance(item, tree.Param)] if settings else []
    return _spliced(source.text, [(p.value.span, settings[p.name].strip()) for p in params if p.name in settings])


def _with_clauses(statement: tree.Relax, values: Mapping[str, str | None]) -> tree.Relax:
    for knob, value in values.items():
        old, clauses = clause_of(statement, knob), list(statement.clauses or ())
        if old is not None:
            position = clauses.index(old)
            clauses[position : position + 1] = (
                [] if value is None else [replace(old, value=_value(value, old.value.span))]
            )
        elif value is not None:
            span = statement.target_span
            clauses.append(tree.Clause(span, knob, span, _value(value, span)))
        statement = replace(statement, clauses=tuple(clauses) or None)
    return statement


def _value(text: str, span: Span) -> tree.Expression:
    """Parse the value of a clause, and give it `span`."""
    statement = statements_of(parse(Source("value", f"relax gradients {{ compress = {text} }}")))[0]
    assert statement.clauses
    return replace(statement.clauses[0].value, span=span)


def _spliced(text: str, changes: Iterable[tuple[Span, str]]) -> str:
    """Replace spans of `text`, which must be in order."""
    parts, position = [], 0
    for span, new in changes:
        parts += [text[position : span.start], new]
        position = span.end
    return "".join(parts) + text[position:]
