"""The counters that `AttachedPlan.stats()` and `residual_norms()` return."""

from __future__ import annotations

import warnings
from collections import OrderedDict
from typing import Any

from relaxc.runtime.context import AttachContext
from relaxc.runtime.execution.programs import ProgramRuntime

COUNTERS = (
    "bytes_sent", "exchange_seconds", "kernel_seconds", "exposed_seconds", "exchanges", "resent_blocks",
    "predicted_bytes", "program_exchanges", "started", "applied", "dropped", "matching_seconds",
)  # fmt: skip
"""The keys whose values only grow while a plan is attached."""
RENAMED = {"trips": "resent_blocks", "jobs": "program_exchanges", "launched": "started", "landed": "applied"}
"""The current key for each deprecated key of version 0.1."""


class Stats(dict[str, float | int]):
    """A dictionary in which `[]`, `get` and `in` also find the deprecated keys, with a DeprecationWarning."""

    def __missing__(self, key: str) -> float | int:
        if key not in RENAMED:
            raise KeyError(key)
        return self[_current_key(key)]

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(_current_key(key))

    def get(self, key: str, default: Any = None) -> Any:
        return super().get(_current_key(key), default)

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, (list(self.items()),)  # torch.load accepts an OrderedDict, but not this class


def _current_key(key: str) -> str:
    if key in RENAMED:
        warnings.warn(f'stats()["{key}"] is now called "{RENAMED[key]}"', DeprecationWarning, stacklevel=3)
    return RENAMED.get(key, key)


def stats_of(context: AttachContext) -> dict[str, float | int]:
    engine, schedule = context.gradients.engine, context.schedule
    counters = engine.counters()
    stats = {
        **counters,
        "iterations": engine.iterations,
        "staleness": max((body.staleness for body in context.manifest.bodies), default=0),
        "predicted_bytes_per_iteration": schedule.sent_bytes,
        "predicted_wire_bytes_per_iteration": schedule.wire_bytes,
        "predicted_bytes": schedule.sent_bytes * counters["exchanges"],
        "buckets": len(schedule.buckets),
        "workers": schedule.workers,
    }
    return stats if context.programs is None else _with_programs(stats, context.programs)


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


def residual_norms(context: AttachContext) -> dict[str, float]:
    """Parameters without a residual are left out."""
    context.gradients.engine.drain()
    squares: dict[str, list[float]] = {p.name: [] for p in context.parameters.parameters}
    for parameter, residuals in zip(context.parameters.parameters, context.gradients.residuals, strict=True):
        squares[parameter.name] += [t.norm().item() ** 2 for t in (residuals.worker, residuals.owner) if t is not None]
    if context.programs is not None:
        context.programs.drain()
        for name, residual in context.programs.residuals():
            squares[name].append(residual.norm().item() ** 2)
    return {name: float(sum(values) ** 0.5) for name, values in squares.items() if values}
