"""Collects the diagnostics of a compiler stage, so that it can continue after an error; helpers for their messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from relaxc.compiler.syntax.diagnostics import Diagnostic, Label, Severity, SpecError
from relaxc.compiler.syntax.source import Span

MAX_SHOWN = 100
"""The largest number of errors, and of warnings, that are reported of one file."""


@dataclass(slots=True)
class Collector:
    """The errors and warnings of a stage. `notes` are added to each of them while `with_notes` is active."""

    errors: list[Diagnostic] = field(default_factory=list)
    warnings: list[Diagnostic] = field(default_factory=list)
    notes: tuple[str, ...] = ()
    error_count: int = 0
    """The number of errors with repeated ones. A caller compares it before and after a check to see if that failed."""
    _seen: set[tuple[str, str, str, int, int]] = field(default_factory=set)

    def error(self, code: str, message: str, span: Span, label: str = "", help: str | None = None,
              also: Sequence[Label] = ()) -> None:  # fmt: skip
        """Add an error at `span`. `label` is shown beside it; `also` are further places."""
        self.add_error(Diagnostic(code, message, (Label(span, label), *also), self.notes, help))

    def add_error(self, error: Diagnostic) -> None:
        self.error_count += 1
        self._add(self.errors, error)

    def warn(self, code: str, message: str, span: Span, label: str = "", help: str | None = None) -> None:
        labels = (Label(span, label),)
        self._add(self.warnings, Diagnostic(code, message, labels, self.notes, help, Severity.WARNING))

    def _add(self, diagnostics: list[Diagnostic], new: Diagnostic) -> None:
        """Add a diagnostic once: an algorithm that several statements run is checked for each of them."""
        span = new.labels[0].span
        key = (new.code, new.message, span.source.name, span.start, span.end)
        if key not in self._seen:
            self._seen.add(key)
            diagnostics.append(new)

    @contextmanager
    def with_notes(self, notes: Sequence[str]) -> Iterator[None]:
        previous, self.notes = self.notes, (*self.notes, *notes)
        try:
            yield
        finally:
            self.notes = previous

    def finish(self) -> tuple[Diagnostic, ...]:
        """Return the warnings. Raises SpecError with the errors, followed by the warnings, if there are errors."""
        warnings = limited(_in_text_order(self.warnings), "warnings")
        if self.errors:
            raise SpecError([*limited(_in_text_order(self.errors), "errors"), *warnings])
        return tuple(warnings)


def limited(diagnostics: list[Diagnostic], kind: str) -> list[Diagnostic]:
    """The first MAX_SHOWN diagnostics. If some are left out, the last one has a note that says so."""
    if len(diagnostics) <= MAX_SHOWN:
        return diagnostics
    last = diagnostics[MAX_SHOWN - 1]
    return [*diagnostics[: MAX_SHOWN - 1], replace(last, notes=(*last.notes, f"there are more {kind} after this one"))]


def _in_text_order(diagnostics: list[Diagnostic]) -> list[Diagnostic]:
    return sorted(diagnostics, key=lambda d: d.labels[0].span.start)


def join_words(words: Sequence[str], last: str = "or") -> str:
    """`a`, `a or b`, `a, b or c`"""
    return f" {last} ".join(part for part in (", ".join(words[:-1]), "".join(words[-1:])) if part)


def did_you_mean(word: str, known: Iterable[str], cutoff: float = 0.6) -> str | None:
    """The help "did you mean `known`?" if one of the known words is similar to `word`, else None."""
    from difflib import get_close_matches  # imported here, since a correct spec doesn't need it

    close = get_close_matches(word.lower(), sorted(known), n=1, cutoff=cutoff)
    return f"did you mean `{close[0]}`?" if close else None


def truncated(text: str, width: int = 40) -> str:
    """`text` on one line, at most `width` characters long."""
    text = " ".join(text.split())
    return text if len(text) <= width else text[: width - 3] + "..."
