"""Reads `cluster { }`: the nodes and links for which a schedule is computed."""

from __future__ import annotations

from collections.abc import Callable

from relaxc import units
from relaxc.compiler.spec.constants import fold, number_of
from relaxc.compiler.spec.params import ParamTable
from relaxc.compiler.spec.spec import AUTO_CONNECTIONS, Cluster
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.collector import Collector, did_you_mean, join_words
from relaxc.compiler.syntax.diagnostics import Label
from relaxc.compiler.syntax.formatter import short_text
from relaxc.compiler.syntax.source import Span

KEYS = ("workers", "per_machine", "bandwidth", "inner", "latency", "loss", "connections")
AUTO = "auto"
MAX_CONNECTIONS = 16
"""The largest number of TCP connections between two workers. Each needs two threads in both workers."""
EXAMPLE = "cluster { workers = 16, per_machine = 4, bandwidth = 10Gbps, latency = 50us }"


def read_cluster(file: tree.File, params: ParamTable, report: Collector) -> tuple[Cluster | None, int]:
    """The network that the file describes, and the number of connections between two workers.

    The network is None if there is none, or after an error, which is reported.
    """
    items = [item for item in file.items if isinstance(item, tree.Cluster)]
    for again in items[1:]:
        first = Label(_keyword_span(items[0]), "first described here")
        report.error("RX0106", "the cluster is described twice", _keyword_span(again), "again", "delete one", [first])
    return _cluster(items[0], params, report) if items else (None, 1)


def _keyword_span(item: tree.Cluster) -> Span:
    return Span(item.span.source, item.span.start, item.span.start + len("cluster"))


def _cluster(item: tree.Cluster, params: ParamTable, report: Collector) -> tuple[Cluster | None, int]:
    before = report.error_count
    clauses = _clauses_by_key(item, report)
    values = {key: _read_clause(clause, params, report) for key, clause in clauses.items()}
    connections = int(values.get("connections", 1) or AUTO_CONNECTIONS)
    if clauses.keys() == {"connections"}:
        return None, connections
    if "bandwidth" not in clauses:
        report.error("RX0107", "the cluster has no bandwidth", _keyword_span(item), help=f"write {EXAMPLE}")
    if report.error_count > before:
        return None, 1
    known = {key: value for key, value in values.items() if value is not None}
    workers, per_machine = known.get("workers"), known.get("per_machine", 1)
    if (problem := units.wrong_workers(workers, per_machine)) is not None:
        clause = clauses.get("per_machine") or clauses["workers"]
        report.error("RX0241", problem, clause.value.span, help="all nodes must have the same number of workers")
        return None, 1
    cluster = Cluster(
        known["bandwidth"], known.get("latency"), None if workers is None else int(workers), int(per_machine),
        known.get("inner"), known.get("loss", 0.0), _keyword_span(item),
    )  # fmt: skip
    return cluster, connections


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


def _read_clause(clause: tree.Clause, params: ParamTable, report: Collector) -> float | None:
    if clause.key == "connections" and isinstance(clause.value, tree.Name) and clause.value.name == AUTO:
        return AUTO_CONNECTIONS
    with report.with_notes(params.mark_used(clause.value)):
        value = fold(clause.value, params.values, report)
        if value is None:
            return None
        if clause.key in ("workers", "per_machine"):
            return _count(clause, value, report)
        if clause.key == "connections":
            return _connections(value, report)
        if clause.key == "loss":
            return _loss(value, report)
        if clause.key == "latency":
            return _quantity(clause, value, units.seconds, units.wrong_latency, units.LATENCY_WANTED, report)
        return _quantity(clause, value, units.rate, units.wrong_rate, units.RATE_WANTED_IN_SPECS, report)


def _count(clause: tree.Clause, value: tree.Expression, report: Collector) -> float | None:
    number = number_of(value) if isinstance(value, tree.Number) else None
    if number is None or units.wrong_workers(None, number) is not None:
        message = f"{short_text(value)} is not a number of workers"
        report.error("RX0241", message, value.span, "not a whole number from 1 up", f"write {clause.key} = 4")
        return None
    return number


def _connections(value: tree.Expression, report: Collector) -> float | None:
    number = number_of(value) if isinstance(value, tree.Number) else None
    if number not in range(1, MAX_CONNECTIONS + 1):
        message, help_ = (
            f"`connections` can't be {short_text(value)}",
            f"write a number from 1 to {MAX_CONNECTIONS}, or `auto`",
        )
        report.error("RX0241", message, value.span, help=help_)
        return None
    return number


def _loss(value: tree.Expression, report: Collector) -> float | None:
    number = number_of(value) if isinstance(value, tree.Number) else None
    if number is None or units.wrong_loss(number) is not None:
        message, help_ = f"`loss` can't be {short_text(value)}", "write the share of lost packets, such as 0.0002"
        report.error("RX0240", message, value.span, help=help_)
        return None
    return number


def _quantity(
    clause: tree.Clause, value: tree.Expression, unit: Callable[[float, str], float | None],
    problem_of: Callable[[float], str | None], wanted: str, report: Collector,
) -> float | None:  # fmt: skip
    """The amount of a quantity. `unit` converts it, or gives None for a wrong unit; `problem_of` says why an amount
    can't be right; `wanted` describes a right value."""
    amount = unit(value.value, value.unit) if isinstance(value, tree.Quantity) else None
    if amount is None:
        report.error("RX0240", f"`{clause.key}` can't be {short_text(value)}", value.span, help=f"give {wanted}")
        return None
    if (problem := problem_of(amount)) is not None:
        message = f"`{clause.key}` can't be {short_text(value)}"
        report.error("RX0240", message, value.span, problem, f"give {wanted}")
        return None
    return amount
