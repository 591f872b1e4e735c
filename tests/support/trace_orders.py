"""Reads the order of modules from a trace."""

from __future__ import annotations

from relaxc.plan.manifest import ModelTrace


def by_need(trace: ModelTrace) -> list[str]:
    """Modules in the order in which they first read a weight."""
    return list(dict.fromkeys(trace.weights[name].module for name in sorted(trace.weights, key=trace.needed)))


def by_gradient(trace: ModelTrace) -> list[str]:
    """Modules in the order in which their last gradient is ready."""
    with_gradient = (name for name, use in trace.weights.items() if use.ready is not None)
    last_first = sorted(with_gradient, key=trace.ready, reverse=True)
    return list(dict.fromkeys(name.rpartition(".")[0] for name in last_first))[::-1]


def sound(trace: ModelTrace) -> bool:
    """Whether each weight is read within the forward pass, and gets its gradient within the backward pass."""
    uses = trace.weights.values()
    return bool(uses) and all(use.ready is not None and 0 < use.ready <= 1 and 0 <= use.needed <= 1 for use in uses)
