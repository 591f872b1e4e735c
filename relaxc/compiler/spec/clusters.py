"""Reads `cluster { }`: the number of workers for which a spec is checked, and the links between them."""

from __future__ import annotations

from relaxc import units
from relaxc.compiler.spec.constants import fold, number_of
from relaxc.compiler.spec.params import ParamTable
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean, join_words
from relaxc.compiler.syntax.diagnostics import Label
from relaxc.compiler.syntax.formatter import short_text
from relaxc.compiler.syntax.source import Span

LIMITS = {"workers": units.MAX_WORKERS, "connections": 16}
"""The largest value of each count. Each TCP connection needs two threads in both workers."""
KEYS = (*LIMITS, "bandwidth")


def read_cluster(file: tree.File, params: ParamTable, report: Collector) -> tuple[dict[str, int], float | None]:
    """Return the counts in the file's `cluster` by their keys, and its bandwidth. Wrong values are reported."""
    items = [item for item in file.items if isinstance(item, tree.Cluster)]
    for again in items[1:]:
        first = Label(_keyword_span(items[0]), "first described here")
        report.error("RX0106", "the cluster is described twice", _keyword_span(again), "again", "delete one", [first])
    clauses = _clauses_by_key(items[0], report) if items else {}
    values = {key: value for key, clause in clauses.items() if (value := _value(clause, params, report))}
    return {key: int(values[key]) for key in LIMITS if key in values}, values.get("bandwidth")


def _keyword_span(item: tree.Cluster) -> Span:
    return Span(item.span.source, item.span.start, item.span.start + len("cluster"))


def _clauses_by_key(item: tree.Cluster, report: Collector) -> dict[str, tree.Clause]:
    clauses: dict[str, tree.Clause] = {}
    for clause in item.clauses:
        if clause.key not in KEYS:
            help_ = did_you_mean(clause.key, KEYS) or f"a cluster has {join_words(KEYS, 'and')}"
            report.error("RX0101", f"`{clause.key}` is not a property of a cluster", clause.key_span, help=help_)
        elif clause.key in clauses:
            first = Label(clauses[clause.key].key_span, "first given here")
            report.error("RX0102", f"`{clause.key}` is given twice", clause.key_span, "given again",
                         "delete one of the two", [first])  # fmt: skip
        else:
            clauses[clause.key] = clause
    return clauses


def _value(clause: tree.Clause, params: ParamTable, report: Collector) -> float | None:
    with report.with_notes(params.mark_used(clause.value)):
        value = fold(clause.value, params.values, report)
        if value is None:
            return None
        if limit := LIMITS.get(clause.key):
            number = number_of(value) if isinstance(value, tree.Number) else None
            is_right = number is not None and 1 <= number <= limit and number == int(number)
        else:
            number = units.rate(value.value, value.unit) if isinstance(value, tree.Quantity) else None
            is_right = number is not None and units.wrong_rate(number) is None
        if is_right:
            return number
        wanted = f"a whole number from 1 to {limit}" if limit else "a rate such as 100Mbps or 10Gbps"
        report.error("RX0241", f"`{clause.key}` can't be {short_text(value)}", value.span, help=f"write {wanted}")
        return None
