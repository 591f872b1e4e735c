"""Makes the engine that exchanges gradients while backward() runs: its buffers, residuals, buckets and pieces."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from relaxc.manifest import GradientPlan, KernelPlan
from relaxc.runtime.context import AttachContext
from relaxc.runtime.exchange.buffers import real_type
from relaxc.runtime.exchange.gradient_engine import GradientEngine, Residuals, message_buffers, runtime_piece
from relaxc.runtime.exchange.kernel_calls import message_operands
from relaxc.schedule.actions import Action, Piece
from relaxc.schedule.buckets import Bucket
from relaxc.schedule.gradients import residual_of
from relaxc.schedule.pieces import Range


def make_engine(context: AttachContext, channel: Any) -> GradientEngine:
    """`channel` is the runtime's Channel over which the gradients are exchanged."""
    groups, schedule, parameters = context.groups, context.schedule, context.parameters.parameters
    library = None if context.library is None else str(context.library)
    engine = context.runtime.GradientReducer(
        channel, groups.rank, groups.workers, context.manifest.seed, library, context.device_library
    )
    bucket_of, offsets = [-1] * len(parameters), [0] * len(parameters)
    for number, bucket in enumerate(schedule.buckets):
        offset = 0
        for p in bucket.parameters:
            bucket_of[p], offsets[p] = number, offset
            offset += parameters[p].elements
    residuals = tuple(_residuals(context, p) for p in range(len(parameters)))
    for p, residual in enumerate(residuals):
        engine.add_parameter(
            context.sources[p], parameters[p].name, bucket_of[p], offsets[p], residual.worker, residual.owner,
            residual.first,
        )  # fmt: skip
    flat = tuple(_flat_buffers(context, bucket) for bucket in schedule.buckets)
    _add_buckets(context, engine, flat)
    return GradientEngine(engine, residuals, flat, tuple(offsets), tuple(bucket_of))


def _residuals(context: AttachContext, number: int) -> Residuals:
    parameter, schedule, device = context.parameters.parameters[number], context.schedule, context.parameters.device
    gradient = context.manifest.bodies[schedule.bodies[number]].gradient
    share = residual_of(gradient.exchange if gradient else None, parameter, schedule.workers, schedule.rank)
    first, end = share.owner
    real = real_type(parameter.dtype)
    return Residuals(
        torch.zeros(share.worker, dtype=real, device=device) if share.worker else None,
        torch.zeros(end - first, dtype=real, device=device) if end > first else None,
        first,
    )


def _flat_buffers(context: AttachContext, bucket: Bucket) -> tuple[torch.Tensor, ...]:
    """A buffer for each iteration that can be in flight, or no buffer if messages are encoded from `.grad` itself."""
    gradient = _gradient(context, bucket)
    if gradient.exchange.codec is not None and gradient.delay == 0:
        return ()
    elements = sum(context.parameters.parameters[p].elements for p in bucket.parameters)
    weight = context.sources[bucket.parameters[0]].local
    return tuple(torch.zeros(elements, dtype=weight.dtype, device=weight.device) for _ in range(gradient.delay + 1))


def _gradient(context: AttachContext, bucket: Bucket) -> GradientPlan:
    gradient = context.manifest.bodies[bucket.body].gradient
    assert gradient is not None
    return gradient


def _add_buckets(context: AttachContext, engine: Any, flat: tuple[tuple[torch.Tensor, ...], ...]) -> None:
    """Add each bucket and then its pieces. The last bucket, which has no parameters, tells the host which parameters
    were used on any worker, so its messages stay in the memory of the host."""
    runtime, schedule, device = context.runtime, context.schedule, context.parameters.device
    pieces: dict[int, list[Piece]] = {}
    for piece in schedule.pieces:
        pieces.setdefault(piece.bucket, []).append(piece)
    for number, bucket in enumerate(schedule.buckets):
        gradient = _gradient(context, bucket)
        encoded = gradient.exchange.codec is not None
        engine.add_bucket(list(bucket.parameters), encoded, gradient.delay, list(flat[number]))
        if not encoded:
            engine.add_piece(runtime.Piece(number, sums=list(flat[number])))
        for piece in pieces.get(number, ()):
            engine.add_piece(_encoded_piece(context, engine, piece, gradient, bucket.dtype, device))
    for piece in pieces.get(len(schedule.buckets), ()):
        engine.add_bucket([], False, 0, [])
        engine.add_piece(runtime_piece(runtime, piece, message_buffers(piece), lambda _action: None))


def _encoded_piece(
    context: AttachContext, engine: Any, piece: Piece, gradient: GradientPlan, dtype: str, device: torch.device
) -> Any:
    kernels = {k.kernel: k for k in gradient.exchange.kernels if k.dtype == dtype}
    buffers = message_buffers(piece, device)

    def call(action: Action) -> Any:
        kernel = action.kernel
        assert kernel is not None
        inputs = [buffers[b] for b in action.inputs]
        sums = message_operands(context.runtime, inputs.pop(), action.ranges, dtype) if kernel.reads_sum else {}
        return engine.call(
            kernels[kernel.name].symbol,
            f"relaxc::{kernel.label}/bucket{piece.bucket}",
            _segments(context, action, kernels[kernel.name], kernel.owner, sums),
            inputs=inputs,
            output=buffers[action.buffer] if action.buffer >= 0 else None,
            encoding_id=gradient.exchange.encoding_id,
            owner=kernel.owner,
        )

    return runtime_piece(context.runtime, piece, buffers, call)


def _segments(
    context: AttachContext, action: Action, kernel: KernelPlan, owner: bool, sums: Mapping[Range, Any]
) -> list[Any]:
    """Return the runtime's Segment for each range of `action`.

    The engine looks up the `value` and `residual` operands in each iteration. The `sum` operand is bound here, because
    it points into a message buffer, whose address is fixed.
    """
    runtime, sources = context.runtime, {"value": "value", "residual": "owner" if owner else "residual"}
    operands = {name: runtime.Operand(sources[name]) for name in kernel.operands if name in sources}
    return [
        runtime.Segment(
            r.parameter,
            r.first,
            r.elements,
            [operands.get(n) or sums[r] for n in kernel.operands],
            context.sources[r.parameter].offset,
        )
        for r in action.ranges
    ]
