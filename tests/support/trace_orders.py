"""Reads the order of modules from a trace, and lets traces fail."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest.mock import patch

from relaxc.plan.manifest import ModelTrace


def by_need(trace: ModelTrace) -> list[str]:
    """Modules in the order in which they first read a weight."""
    return list(dict.fromkeys(name.rpartition(".")[0] for name in sorted(trace.weights, key=trace.needed)))


def by_gradient(trace: ModelTrace) -> list[str]:
    """Modules in the order in which their last gradient is ready."""
    with_gradient = (name for name, use in trace.weights.items() if use.ready is not None)
    last_first = sorted(with_gradient, key=trace.ready, reverse=True)
    return list(dict.fromkeys(name.rpartition(".")[0] for name in last_first))[::-1]


def sound(trace: ModelTrace) -> bool:
    """Whether each weight is read within the forward pass, and gets its gradient within the backward pass."""
    uses = trace.weights.values()
    return bool(uses) and all(use.ready is not None and 0 < use.ready <= 1 and 0 <= use.needed <= 1 for use in uses)


def without_trace(fails: bool = True) -> AbstractContextManager[Any]:
    """Let each trace in the block fail, as if autograd's graph had a node that relaxc can't read."""
    return patch("relaxc.model.trace.tracer.graph_of", side_effect=TypeError("a node")) if fails else nullcontext()
