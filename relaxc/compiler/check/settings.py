"""Applies `--set NAME=VALUE` to a spec: to its `param` of this name, or else to each statement with such a clause."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from relaxc.compiler.check.clauses import BUILTIN_STATEMENTS
from relaxc.compiler.check.placement import PREFERENCE, SYNONYMS, WORDS_OF_PAPERS
from relaxc.compiler.spec import library
from relaxc.compiler.spec.params import parse_setting
from relaxc.compiler.spec.spec import SET
from relaxc.compiler.syntax import formatter, tree
from relaxc.compiler.syntax.diagnostics import Collector, Source, Span, closest, join_words, truncated


def with_clauses(file: tree.File, settings: Mapping[str, str], report: Collector) -> tree.File:
    """Return the file with a clause for each setting that names no param. Report unknown names."""
    params = [item.name for item in file.items if isinstance(item, tree.Param)]
    keys = [_keys_of(item, file) if isinstance(item, tree.Relax) else () for item in file.items]
    known = list(dict.fromkeys([*params, *(key for of_item in keys for key in of_item or ())]))
    items = list(file.items)
    for name, text in settings.items():
        key_span = Span(Source(SET, f"{name}={text}"), 0, len(name))
        if name not in known:
            if None not in keys:  # Otherwise the misspelled statement gets the error.
                _report_unknown(name, key_span, known, report)
        elif name not in params and (value := parse_setting(name, text, report)) is not None:
            clause = tree.Clause(replace(value.span, start=0), name, replace(key_span, source=value.span.source), value)
            for index, item in enumerate(items):
                if isinstance(item, tree.Relax) and name in (keys[index] or ()):
                    items[index] = _with_clause(item, clause)
    return replace(file, items=tuple(items))


def _keys_of(item: tree.Relax, file: tree.File) -> Sequence[str] | None:
    """Return the keys that a statement accepts, or None if it names no known quantity or algorithm.

    For bare clauses, these are the keys of all built-in statements.
    """
    if item.algorithm is None:
        quantities = PREFERENCE if item.is_bare else [item.quantity]
        builtins = [builtin for name, builtin in BUILTIN_STATEMENTS.items() if name in quantities]
        return [key for builtin in builtins for key in builtin.names] or None
    definitions = (*file.items, *(library.spec(item.algorithm) or file).items)
    algorithm = next((a for a in definitions if isinstance(a, tree.Algorithm) and a.name == item.algorithm), None)
    return [parameter.name for parameter in algorithm.parameters] if algorithm else None


def _with_clause(item: tree.Relax, new: tree.Clause) -> tree.Relax:
    clauses = [new if clause.key == new.key else clause for clause in item.clauses or ()]
    return replace(item, clauses=tuple(clauses if new in clauses else [*clauses, new]))


def _report_unknown(name: str, span: Span, known: Sequence[str], report: Collector) -> None:
    synonym = WORDS_OF_PAPERS.get(name, name)
    meant = next((key for key in (synonym, SYNONYMS.get(synonym)) if key in known), closest(name, known))
    help_ = f"you can set {join_words(known, 'and')}" if known else "add a `param` to the spec, and use it"
    message = f"the spec has no param or clause `{truncated(name)}`"
    report.error("RX0109", message, span, f"did you mean `{meant}`?" if meant else "", help_)


def text_with_settings(written: tree.File, changed: tree.File, settings: Mapping[str, str]) -> str:
    """Return the spec's text with `settings` written into it. `changed` comes from `with_clauses`."""
    text = written.source.text
    for item, new in reversed(list(zip(written.items, changed.items, strict=True))):
        if isinstance(item, tree.Param) and item.name in settings:
            text = text[: item.value.span.start] + settings[item.name].strip() + text[item.value.span.end :]
        elif isinstance(new, tree.Relax) and new != item:
            text = text[: item.span.start] + formatter.statement(new) + text[item.span.end :]
    return text
