"""The counters that `AttachedPlan.stats()` and `residual_norms()` return."""

from __future__ import annotations

from typing import Any

from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.execution.programs import ProgramRuntime

COUNTERS = (
    "bytes_sent", "exchange_seconds", "kernel_seconds", "exposed_seconds", "exchanges", "resent_blocks",
    "predicted_bytes", "program_exchanges", "started", "applied", "dropped", "matching_seconds", "control_bytes",
    "control_seconds",
)  # fmt: skip
"""The keys whose values only grow while a plan is attached."""


def stats_of(scheduled: ScheduledPlan, connection: Connection) -> dict[str, float | int]:
    engine, schedule = connection.gradients.engine, scheduled.schedule
    counters = engine.counters()
    stats = {
        **counters,
        "iterations": engine.iterations,
        "staleness": max((body.staleness for body in scheduled.manifest.bodies), default=0),
        "predicted_bytes_per_iteration": schedule.sent_bytes,
        "predicted_wire_bytes_per_iteration": schedule.wire_bytes,
        "predicted_bytes": schedule.sent_bytes * counters["exchanges"],
        "buckets": len(schedule.buckets),
        "workers": schedule.workers,
    }
    return stats if connection.programs is None else _with_programs(stats, connection.programs)


def _with_programs(stats: dict[str, Any], programs: ProgramRuntime) -> dict[str, Any]:
    counters = programs.engine.counters()
    if programs.async_exchanges is not None:
        stats |= programs.async_exchanges.stats()
        stats["staleness"] = max(stats["staleness"], programs.async_exchanges.max_staleness)
        for exchange in programs.async_exchanges.exchanges:
            counters = {key: value + counters[key] for key, value in exchange.engine.counters().items()}
            counters["exposed_seconds"] += exchange.stats.exposed_seconds
    for key in ("bytes_sent", "exchange_seconds", "kernel_seconds", "exposed_seconds", "resent_blocks"):
        stats[key] += counters[key]
    return {
        **stats,
        "program_exchanges": counters["exchanges"],
        "iterations": max(state.iterations for state in programs.iteration_states),
        "predicted_bytes": stats["predicted_bytes"] + programs.transfers.predicted_bytes,
    }


def residual_norms(scheduled: ScheduledPlan, connection: Connection) -> dict[str, float]:
    """Parameters without a residual are left out."""
    connection.gradients.engine.drain()
    squares: dict[str, list[float]] = {p.name: [] for p in scheduled.parameters.parameters}
    for parameter, residuals in zip(scheduled.parameters.parameters, connection.gradients.residuals, strict=True):
        squares[parameter.name] += [t.norm().item() ** 2 for t in (residuals.worker, residuals.owner) if t is not None]
    if connection.programs is not None:
        connection.programs.drain()
        for name, residual in connection.programs.residuals():
            squares[name].append(residual.norm().item() ** 2)
    return {name: float(sum(values) ** 0.5) for name, values in squares.items() if values}
