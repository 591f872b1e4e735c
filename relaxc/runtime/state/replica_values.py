"""The values that must be equal on all workers, their checksums, and the vote if they differ."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import TypeVar
from zlib import crc32

import torch

from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.state.entries import entries

T = TypeVar("T", bound=Hashable)
WORD = 8
"""The bytes of the integers that a checksum adds."""


def replicated_values(scheduled: ScheduledPlan, connection: Connection) -> dict[str, torch.Tensor]:
    """Return the weights and states that the plan keeps equal on all workers, by their names in messages."""
    bodies, parameters = scheduled.manifest.bodies, scheduled.parameters
    weights = zip(parameters.parameters, parameters.local, scheduled.schedule.bodies, strict=True)
    values = {f"parameter {p.name}": tensor for p, tensor, body in weights if bodies[body].replication == "replicated"}
    states = {
        f"state {entry.buffer.name} of {entry.parameter.name}": entry.view
        for entry in entries(connection)
        if entry.buffer.kind == "state" and entry.buffer.name in bodies[entry.bucket.body].replicated_states
    }
    return values | dict(sorted(states.items()))  # the order of buckets may depend on the number of workers


def checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return the sum of the bytes of each tensor, read as 64-bit integers. Any single flipped bit changes the sum.

    Each tensor is read once, on its device, and the host waits once for each device.
    """
    sums = [_sum_of_words(tensor) for tensor in tensors]
    on_device = [total for total in sums if not total.is_cpu]
    copied = iter(torch.stack(on_device).tolist() if on_device else ())
    return [int(total) if total.is_cpu else next(copied) for total in sums]


def _sum_of_words(tensor: torch.Tensor) -> torch.Tensor:
    raw = tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)  # weights and states are dense
    if raw.storage_offset() % WORD:
        raw = raw.clone()
    whole = raw.numel() - raw.numel() % WORD
    total = raw[:whole].view(torch.int64).sum() if whole else raw.new_zeros((), dtype=torch.int64)
    return total if whole == raw.numel() else total + raw[whole:].sum()


def combined(values: Sequence[object]) -> int:
    """Return one checksum for a list of numbers or strings."""
    return crc32(repr(list(values)).encode())


def majority(values: Sequence[T]) -> T:
    """Return the most frequent value. A tie goes to the value that comes first."""
    return Counter(values).most_common(1)[0][0]
