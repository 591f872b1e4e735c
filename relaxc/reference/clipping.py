"""Gradient clipping as a training loop does it: between `backward()` and `optimizer.step()`, for the whole model."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from relaxc.compiler.analysis.summary import split_gradient_exchange
from relaxc.compiler.ir.program import Assign, Body, Statement, Step, flattened
from relaxc.compiler.ir.replication import replication_facts
from relaxc.reference.environment import Scope

EPSILON = 1e-6
"""The number that `torch.nn.utils.clip_grad_norm_` adds to the norm."""


def last_gradient_assignment(statements: tuple[Statement, ...]) -> Assign | None:
    """Return the statement after which `backward()` returns, or None if it returns before the first statement."""
    return next((s for s in reversed([*flattened(statements)]) if isinstance(s, Assign) and s.name == "grad"), None)


def has_replicated_gradient(body: Body) -> bool:
    """Whether `.grad` is equal on all workers when `backward()` returns."""
    if split_gradient_exchange(body.statements)[0] is not None:
        return True
    steps = any(isinstance(s, Step) for s in body.statements)
    assigns = last_gradient_assignment(body.statements) is not None
    return steps and assigns and replication_facts(body).summary == "replicated"


def clip_gradients(scopes: Sequence[Scope], replicated: Sequence[bool], max_norm: float) -> None:
    """Scale each worker's gradients down so that their norm over all parameters is at most `max_norm`.

    If only some gradients are replicated, each worker finds another norm. The replicated gradients are then averaged
    again, as in runtime/loop/replicated_gradients.py.

    Args:
        scopes: The values of each parameter in this iteration. Their `grad` is changed.
        replicated: For each parameter, whether its gradient is equal on all workers.
        max_norm: The largest Euclidean norm.
    """
    members = list(scopes[0].members)
    gradients = [np.stack([scope.grad[w] for w in members]) for scope in scopes]
    norms = np.sqrt(np.sum([np.square(rows).sum(axis=1, dtype=np.float64) for rows in gradients], axis=0))
    factors = np.minimum(1.0, max_norm / (norms + EPSILON))[:, None]
    for scope, rows, is_replicated in zip(scopes, gradients, replicated, strict=True):
        factor = factors.mean() if is_replicated and not all(replicated) else factors
        for worker, row in zip(members, factor * rows, strict=True):
            scope.grad[worker] = scope.stored(row)
