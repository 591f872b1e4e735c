"""The tensors that a plan keeps from one iteration to the next, as one list of named entries.

Checkpoints and the handover to new members both walk this list. A key ends in `/NAME`, the
parameter. T is the number of a transfer in its program, or `grad` for the gradient exchange.

    state/STATE        a state of the program
    saved/N.COPY       saved value N
    buffer/T.COPY      an exchange buffer; the gradient exchange keeps one only if it is delayed
    codec/T.STATE      a state of the codec
    factor/T           the matrix Q of a low-rank exchange
    residual/T         the compression error of the worker's own messages
    owner/T            the compression error of the means that the worker encodes, for the elements that it owns
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from relaxc.protocol.parameters import Parameter
from relaxc.runtime.attach_results import Connection
from relaxc.runtime.exchange.buffers import NamedBuffer
from relaxc.schedule.plan_schedule import ScheduledBucket

RESIDUAL_KINDS = frozenset({"residual", "owner"})
KINDS = RESIDUAL_KINDS | {"state", "saved", "buffer", "codec", "factor"}


@dataclass(frozen=True)
class Entry:
    """The part of a flat buffer that belongs to one parameter."""

    buffer: NamedBuffer
    bucket: ScheduledBucket
    parameter: Parameter
    scale: float
    """The loss scale that `view` is multiplied by. Only residuals of the gradient exchange are scaled."""

    @property
    def key(self) -> str:
        return f"{self.buffer.kind}/{self.buffer.name}/{self.parameter.name}"

    @property
    def is_residual(self) -> bool:
        return self.buffer.kind in RESIDUAL_KINDS

    @property
    def view(self) -> torch.Tensor:
        """The memory of the entry: flat, in the memory order of the parameter. It may have no elements."""
        return self.buffer.flat.view(self.parameter.number)

    @property
    def first(self) -> int:
        """The position in the parameter of the first element of `view`."""
        return self.buffer.flat.owned_from.get(self.parameter.number, 0)

    def unscaled(self) -> torch.Tensor:
        """The values without the loss scale. They may share the memory of `view`."""
        return self.view if self.scale == 1 else self.view / self.scale


def entries(connection: Connection) -> Iterator[Entry]:
    """All entries of a worker. Their values are complete only while no exchange is in flight."""
    for bound in connection.buckets:
        bucket = bound.bucket
        for buffer in bound.memory.named():
            if bucket.holds_gradients and buffer.kind == "buffer" and not bucket.program.transfers[0].delay:
                continue  # `.grad` has the result when backward() returns
            scale = connection.reducer.scale if bucket.holds_gradients and buffer.kind in RESIDUAL_KINDS else 1.0
            yield from (Entry(buffer, bucket, parameter, scale) for parameter in bucket.members)
