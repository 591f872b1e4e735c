"""Binds the kernels of a route to memory.

The exchange thread runs these kernels between messages. For a value that stays encoded, the training thread runs the
kernels that encode and decode it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

import torch

from relaxc.build import native
from relaxc.kinds import ActionKind, OperandKind
from relaxc.manifest import RESIDUAL, VALUE, Operand
from relaxc.protocol.collectives.routes import kernels_of
from relaxc.runtime.exchange import on_demand
from relaxc.runtime.exchange.buffers import FlatBuffer
from relaxc.runtime.exchange.kernel_calls import BoundBucket, BufferVersions, message_call
from relaxc.schedule.actions import Action
from relaxc.schedule.pieces import Chunk, Range
from relaxc.schedule.transfers import MessageCall

Messages = Sequence[Sequence[torch.Tensor]]
"""The messages of a transfer, by piece."""


def route_kernel_call(
    bucket: BoundBucket, number: int, version: int, action: Action, messages: Sequence[torch.Tensor]
) -> native.Call:
    """Return the call of the route's kernel that `action` runs, for transfer `number` of a bucket."""
    exchange, kernel = bucket.program.transfers[number].exchange, action.kernel
    assert kernel is not None
    plan = bucket.kernel(exchange.kernels, kernel.name)
    residual = bucket.memory.residuals[number]
    inputs = [messages[i] for i in action.inputs]

    def bind(operand: Operand, range: Range) -> native.Operand:
        if operand.kind == OperandKind.CODEC:
            return bucket.codec_state_operand(operand.name, number, range)
        if operand == RESIDUAL and kernel.owner:
            return bucket.buffer_operand(residual.owner, range.parameter, range.first)
        if operand == RESIDUAL:
            position = residual.worker.position(range.parameter, range.first)
            return native.Operand("residual", residual.worker.tensor, position)
        assert operand == VALUE, f"a route's kernel has no operand {operand}"
        if bucket.bucket.holds_gradients:  # the reducer provides its address in each iteration
            return native.Operand("value")
        return bucket.buffer_operand(bucket.memory.exchange_buffers[number][version], range.parameter, range.first)

    segments = bucket.segments(plan, action.ranges, bind)
    output = messages[action.buffer] if action.buffer >= 0 else None
    label = f"relaxc::{kernel.label}/bucket{bucket.number}"
    call = bucket.engine.call(plan.symbol, label, segments, inputs, output, exchange.encoding_id, kernel.owner)
    bucket.add_measurement(call, plan, number, action.ranges, bind, output)
    return call


def encode_call(bucket: BoundBucket, number: int, call: MessageCall, messages: Messages) -> native.Call:
    """Return the call that encodes one piece of a gradient that stays encoded."""
    exchange = bucket.program.transfers[number].exchange
    kernels = kernels_of(exchange.kind, exchange.route, exchange.feedback, exchange.encoded)
    action = Action(ActionKind.RUN, next(k for k in kernels if k.contributes), call.ranges, buffer=call.buffers[0])
    return route_kernel_call(bucket, number, 0, action, messages[call.piece])


def decode_call(bucket: BoundBucket, number: int, version: int, call: MessageCall, messages: Messages) -> native.Call:
    """Return the call that decodes one piece of a result that stays encoded.

    The call writes to the exchange buffer, or to the gradients for a gradient exchange.
    """
    exchange = bucket.program.transfers[number].exchange
    kernels = kernels_of(exchange.kind, exchange.route, exchange.feedback, exchange.encoded)
    action = Action(ActionKind.RUN, next(k for k in kernels if k.decodes), call.ranges, call.buffers)
    return route_kernel_call(bucket, number, version, action, messages[call.piece])


@dataclass(frozen=True)
class ChunkCalls:
    """The calls that apply an encoded result chunk by chunk, so that the whole result is never decoded at once."""

    decoded: torch.Tensor
    """The buffer for one decoded chunk."""
    calls: Sequence[tuple[native.Call, native.Call]]
    """For each chunk, the call that decodes it to `decoded`, and the call of the fused kernel that reads it."""


def chunk_calls(
    bucket: BoundBucket, kernel: int, versions: BufferVersions, number: int, decodes: Sequence[MessageCall],
    messages: Messages,
) -> ChunkCalls:  # fmt: skip
    """Bind a fused kernel that reads the result of transfer `number` chunk by chunk. Its buffer has no memory yet."""
    largest = max(sum(r.elements for r in call.ranges) for call in decodes)
    decoded, calls = bucket.memory.exchange_buffers[number][0].tensor.new_empty(largest), []
    for call in decodes:
        narrow = _with_buffer(bucket, number, decoded, call.ranges)
        reads = message_call(narrow, kernel, call.ranges, versions, (), None)
        calls.append((decode_call(narrow, number, 0, call, messages), reads))
    return ChunkCalls(on_demand.release(decoded), calls)


@dataclass(frozen=True)
class _PartialBuffer(FlatBuffer):
    """A buffer that has only some ranges. `starts` has their positions, by parameter and first element."""

    starts: Mapping[tuple[int, int], int] = field(default_factory=dict)

    def position(self, parameter: int, element: int) -> int:
        return self.starts[parameter, element]


def _with_buffer(bucket: BoundBucket, number: int, decoded: torch.Tensor, chunk: Chunk) -> BoundBucket:
    """Return a copy of the bucket whose exchange buffer is `decoded`, which has only the elements of `chunk`."""
    starts = zip(chunk, accumulate((r.elements for r in chunk), initial=0), strict=False)
    flat = _PartialBuffer(decoded, {}, {}, {}, starts={(r.parameter, r.first): start for r, start in starts})
    buffers = list(bucket.memory.exchange_buffers)
    buffers[number] = (flat,) * len(buffers[number])
    return replace(bucket, memory=replace(bucket.memory, exchange_buffers=tuple(buffers)))
