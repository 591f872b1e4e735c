"""`param` statements: their values, from the file or from `--set`. Also functions for the names in a syntax tree."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from relaxc.compiler.spec import library
from relaxc.compiler.spec.builtins import BUILT_IN
from relaxc.compiler.spec.constants import fold, value_of
from relaxc.compiler.spec.spec import Value
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean, join_words
from relaxc.compiler.syntax.diagnostics import Label, SpecError
from relaxc.compiler.syntax.formatter import short_text
from relaxc.compiler.syntax.parser import parse, parse_expression
from relaxc.compiler.syntax.source import Source, Span

Named = tree.Algorithm | tree.Codec | tree.State | tree.Let | tree.SendField | tree.PhaseBlock | tree.Param


def name_span(node: Named, keyword: str) -> Span:
    """The span of the name that a definition gives, which stands after `keyword`."""
    source = node.span.source
    start = source.text.index(node.name, node.span.start + len(keyword))
    return Span(source, start, start + len(node.name))


def parameter_spans(parameters: Sequence[tree.FormalParameter]) -> Iterator[Span]:
    """The span of each parameter's name, without its default."""
    for p in parameters:
        yield Span(p.span.source, p.span.start, p.span.start + len(p.name))


@dataclass(slots=True)
class ParamTable:
    """The params of a file by name, with their values and spans. The value of a param with an error is None.

    `used` are the params that some expression names, `overridden` the params that `--set` gives.
    """

    values: dict[str, tree.Expression | None] = field(default_factory=dict)
    spans: dict[str, Span] = field(default_factory=dict)
    used: set[str] = field(default_factory=set)
    overridden: set[str] = field(default_factory=set)

    def mark_used(self, e: tree.Expression) -> Sequence[str]:
        """Mark the params in `e` as used. Return notes on their values, for errors in `e`."""
        names = [name for name in dict.fromkeys(names_in(e)) if name in self.values]
        self.used.update(names)
        return [note for name in names if (note := self._note(name))]

    def _note(self, name: str) -> str:
        value = self.values[name]
        if value is None:
            return ""
        line = self.spans[name].source.position(self.spans[name].start)[0]
        origin = "by --set" if name in self.overridden else f"in line {line}"
        return f"`{name}` is {short_text(value)}, set {origin}"


def subexpressions(e: tree.Expression) -> Iterator[tree.Expression]:
    """`e` and all its subexpressions, in text order."""
    pending: list[tree.Expression] = [e]
    while pending:
        part = pending.pop()
        yield part
        match part:
            case tree.Unary(operand=operand):
                pending.append(operand)
            case tree.Binary(left=left, right=right):
                pending += (right, left)
            case tree.Call(arguments=arguments, keywords=keywords):
                pending += [*arguments, *(k.value for k in keywords)]


def names_in(e: tree.Expression) -> Iterator[str]:
    return (part.name for part in subexpressions(e) if isinstance(part, tree.Name))


def read_params(file: tree.File, settings: Mapping[str, str], report: Collector) -> ParamTable:
    """The params of `file`. `settings` maps names to values as text, which replace the file's values (`--set`)."""
    table = ParamTable()
    params = [item for item in file.items if isinstance(item, tree.Param)]
    names = [param.name for param in params]
    overrides = _overrides(settings, names, report)
    for param in params:
        if _has_free_name(param, table, report):
            table.spans[param.name] = param.span
            expression = overrides.get(param.name, param.value)
            table.values[param.name] = None if expression is None else _value(expression, table, names, report)
    table.overridden.update(overrides)
    return table


def warn_unused(table: ParamTable, report: Collector) -> None:
    for name, value in table.values.items():
        if value is not None and name not in table.used:
            help_ = "delete it, or use it in a clause"
            report.warn("RX0110", f"the param `{name}` is never used", table.spans[name], help=help_)


def param_values(table: ParamTable) -> tuple[tuple[str, Value], ...]:
    return tuple((name, value_of(value)) for name, value in table.values.items() if value is not None)


def _has_free_name(param: tree.Param, table: ParamTable, report: Collector) -> bool:
    name, span = param.name, name_span(param, "param")
    if name in table.values:
        first = Label(table.spans[name], "first defined here")
        report.error("RX0106", f"`{name}` is defined twice", span, "defined again", "choose another name", [first])
        return False
    if name in BUILT_IN or name in library.codecs():
        label = "a param can't have this name"
        report.error("RX0104", f"`{name}` is a word of the language", span, label, "choose another name")
        return False
    return True


def _value(e: tree.Expression, table: ParamTable, names: Sequence[str], report: Collector) -> tree.Expression | None:
    """The value of a param. It may name params above it only, so that no param depends on itself."""
    not_yet_defined = [name for name in names_in(e) if name in names and name not in table.values]
    for name in not_yet_defined:
        report.error("RX0105", f"`{name}` is used before its definition ends", e.span,
                     help="a param can only use params above it")  # fmt: skip
    if not_yet_defined:
        return None
    with report.with_notes(table.mark_used(e)):
        value = fold(e, table.values, report)
        return value if value is None or _is_constant(value, report) else None


def _is_constant(value: tree.Expression, report: Collector) -> bool:
    """Whether a folded expression is a number, a quantity, a string, a word or a codec with constant arguments."""
    if isinstance(value, tree.Call):
        parts = [p for p in (*value.arguments, *(k.value for k in value.keywords)) if not _is_call_without_arguments(p)]
    else:
        parts = [value]
    constant = not any(isinstance(p, tree.Call | tree.Unary | tree.Binary) for p in parts)
    if not constant:
        report.error("RX0209", "a param can't have this value", value.span, "not a number, a word, a string or a codec")
    return constant


def _is_call_without_arguments(e: tree.Expression) -> bool:
    return isinstance(e, tree.Call) and not e.arguments and not e.keywords


def _overrides(settings: Mapping[str, str], names: list[str], report: Collector) -> dict[str, tree.Expression | None]:
    """The values that `--set` gives, by name. None stands for one with a syntax error, which is reported."""
    overrides: dict[str, tree.Expression | None] = {}
    for name, text in settings.items():
        source = Source("--set", f"{name}={text}")
        if name in names:
            overrides[name] = _parse_setting(source, len(name) + 1, report)
            continue
        known = f"its params are {join_words(names, 'and')}" if names else "it has no params"
        report.error("RX0109", f"the spec has no param `{name}`", Span(source, 0, len(name)),
                     help=did_you_mean(name, names) or known)  # fmt: skip
    return overrides


def _parse_setting(source: Source, start: int, report: Collector) -> tree.Expression | None:
    try:
        return parse_expression(source, start)
    except SpecError as error:
        report.errors.extend(error.diagnostics)
        return None


def with_settings(source: Source, settings: Mapping[str, str]) -> str:
    """Return the text of a correct spec with the values of `settings` (`--set`) written into its params."""
    text = source.text
    for item in reversed(parse(source).items if settings else ()):
        if isinstance(item, tree.Param) and item.name in settings:
            text = text[: item.value.span.start] + settings[item.name].strip() + text[item.value.span.end :]
    return text
