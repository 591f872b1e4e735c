"""The traffic of DistributedDataParallel, with which predictions, log lines and metrics compare a plan."""

from __future__ import annotations

from collections.abc import Iterable

from relaxc.protocol.parameters import Parameter


def ddp_bytes(parameters: Iterable[Parameter], workers: int) -> float:
    """Return the bytes that a worker of DDP sends in an iteration: a ring all-reduce of all gradients."""
    return 2 * (workers - 1) / workers * sum(p.bytes for p in parameters)
