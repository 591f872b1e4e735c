"""The errors and warnings of `relaxc check`, each with a place in the file that is being edited."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from relaxc import pipeline
from relaxc.compiler.analysis.large_blocks import large_block_warnings
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.check.check import check
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Diagnostic, Label, SpecError
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source, Span

LARGEST_CLUSTER = 256
"""The most workers for which the editor checks a spec. With more, each check of a dense topology takes seconds."""


def diagnose(source: Source) -> list[Diagnostic]:
    """Return the diagnostics of a spec. The first label of each one lies in `source`.

    A diagnostic that lies in a file of the library is shown at each statement that causes it.
    """
    try:
        file = parse(source)
    except SpecError as error:
        return list(error.diagnostics)
    found = _check(file)
    in_library = [d for d in found if not any(label.span.source is source for label in d.labels)]
    own = [_with_own_label_first(d, source) for d in found if d not in in_library]
    return [*own, *_at_statements(in_library, file)] if in_library else own


def check_file(file: tree.File) -> CheckedProgram:
    """Check a spec as `relaxc check` does, but ignore a cluster above LARGEST_CLUSTER. Raises SpecError."""
    spec = check(file)
    if max(pipeline.counts_of(spec), default=0) > LARGEST_CLUSTER:
        return replace(pipeline.to_accepted(replace(spec, workers=None)), spec=spec)
    return pipeline.to_accepted(spec)


def _check(file: tree.File) -> tuple[Diagnostic, ...]:
    try:
        checked = check_file(file)
    except SpecError as error:
        return error.diagnostics
    return (*checked.warnings, *large_block_warnings(checked.program))


def _with_own_label_first(diagnostic: Diagnostic, source: Source) -> Diagnostic:
    labels = sorted(diagnostic.labels, key=lambda label: label.span.source is not source)
    return replace(diagnostic, labels=tuple(labels))


def _at_statements(in_library: list[Diagnostic], file: tree.File) -> Iterator[Diagnostic]:
    """Attach each diagnostic that lies in the library to the statements that cause it.

    Several statements may use the same algorithm with different settings, so each statement is checked alone.
    A diagnostic that no single statement causes is shown at the start of the file.
    """
    statements = [item for item in file.items if isinstance(item, tree.Relax)]
    definitions = [item for item in file.items if not isinstance(item, tree.Relax)]
    alone = [(s.span.first_line, _check(replace(file, items=(*definitions, s)))) for s in statements]
    for diagnostic in in_library:
        places = [span for span, found in alone if diagnostic in found] or [Span(file.source, 0, 0)]
        yield from (replace(diagnostic, labels=(Label(span), *diagnostic.labels)) for span in places)
