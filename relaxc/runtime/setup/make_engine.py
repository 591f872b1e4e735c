"""Makes the engine that exchanges gradients while backward() runs: its buffers, residuals, buckets and pieces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from relaxc.manifest import GradientPlan, KernelPlan
from relaxc.runtime.attach_results import LoadedKernels, ScheduledPlan
from relaxc.runtime.exchange.buffers import real_type
from relaxc.runtime.exchange.gradient_engine import GradientEngine, Residuals, message_buffers, runtime_piece
from relaxc.runtime.exchange.kernel_calls import message_operands
from relaxc.runtime.model.gradient_source import GradientSource
from relaxc.runtime.model.sharded_parameter import local_part
from relaxc.schedule.actions import Action, Piece
from relaxc.schedule.buckets import Bucket
from relaxc.schedule.gradients import residual_of
from relaxc.schedule.pieces import Range


def make_engine(
    scheduled: ScheduledPlan, kernels: LoadedKernels, sources: Sequence[GradientSource], channel: Any
) -> GradientEngine:
    """`channel` is the runtime's Channel over which the gradients are exchanged."""
    schedule, parameters = scheduled.schedule, scheduled.parameters.parameters
    engine = kernels.runtime.GradientReducer(
        channel, schedule.rank, schedule.workers, scheduled.manifest.seed, kernels.library, kernels.device_library
    )
    bucket_of, offsets = [-1] * len(parameters), [0] * len(parameters)
    for number, bucket in enumerate(schedule.buckets):
        offset = 0
        for p in bucket.parameters:
            bucket_of[p], offsets[p] = number, offset
            offset += parameters[p].elements
    residuals = tuple(_residuals(scheduled, p) for p in range(len(parameters)))
    for p, residual in enumerate(residuals):
        engine.add_parameter(
            sources[p], parameters[p].name, bucket_of[p], offsets[p], residual.worker, residual.owner,
            residual.first,
        )  # fmt: skip
    flat = tuple(_flat_buffers(scheduled, bucket) for bucket in schedule.buckets)
    _add_buckets(scheduled, kernels.runtime, sources, engine, flat)
    return GradientEngine(engine, residuals, flat, tuple(offsets), tuple(bucket_of))


def _residuals(scheduled: ScheduledPlan, number: int) -> Residuals:
    parameter, schedule, device = (
        scheduled.parameters.parameters[number],
        scheduled.schedule,
        scheduled.parameters.device,
    )
    gradient = scheduled.manifest.bodies[schedule.bodies[number]].gradient
    share = residual_of(gradient.exchange if gradient else None, parameter, schedule.workers, schedule.rank)
    first, end = share.owner
    real = real_type(parameter.dtype)
    return Residuals(
        torch.zeros(share.worker, dtype=real, device=device) if share.worker else None,
        torch.zeros(end - first, dtype=real, device=device) if end > first else None,
        first,
    )


def _flat_buffers(scheduled: ScheduledPlan, bucket: Bucket) -> tuple[torch.Tensor, ...]:
    """A buffer for each iteration that can be in flight, or no buffer if messages are encoded from `.grad` itself."""
    gradient = _gradient(scheduled, bucket)
    if gradient.exchange.codec is not None and gradient.delay == 0:
        return ()
    elements = sum(scheduled.parameters.parameters[p].elements for p in bucket.parameters)
    weight = local_part(scheduled.parameters.tensors[bucket.parameters[0]])
    return tuple(torch.zeros(elements, dtype=weight.dtype, device=weight.device) for _ in range(gradient.delay + 1))


def _gradient(scheduled: ScheduledPlan, bucket: Bucket) -> GradientPlan:
    gradient = scheduled.manifest.bodies[bucket.body].gradient
    assert gradient is not None
    return gradient


def _add_buckets(
    scheduled: ScheduledPlan,
    runtime: Any,
    sources: Sequence[GradientSource],
    engine: Any,
    flat: tuple[tuple[torch.Tensor, ...], ...],
) -> None:
    """Add each bucket and then its pieces. The last bucket, which has no parameters, tells the host which parameters
    were used on any worker, so its messages stay in the memory of the host."""
    schedule, device = scheduled.schedule, scheduled.parameters.device
    pieces: dict[int, list[Piece]] = {}
    for piece in schedule.pieces:
        pieces.setdefault(piece.bucket, []).append(piece)
    for number, bucket in enumerate(schedule.buckets):
        gradient = _gradient(scheduled, bucket)
        encoded = gradient.exchange.codec is not None
        engine.add_bucket(list(bucket.parameters), encoded, gradient.delay, list(flat[number]))
        if not encoded:
            engine.add_piece(runtime.Piece(number, sums=list(flat[number])))
        for piece in pieces.get(number, ()):
            engine.add_piece(_encoded_piece(runtime, sources, engine, piece, gradient, bucket.dtype, device))
    for piece in pieces.get(len(schedule.buckets), ()):
        engine.add_bucket([], False, 0, [])
        engine.add_piece(runtime_piece(runtime, piece, message_buffers(piece), lambda _action: None))


def _encoded_piece(
    runtime: Any,
    sources: Sequence[GradientSource],
    engine: Any,
    piece: Piece,
    gradient: GradientPlan,
    dtype: str,
    device: torch.device,
) -> Any:
    kernels = {k.kernel: k for k in gradient.exchange.kernels if k.dtype == dtype}
    buffers = message_buffers(piece, device)

    def call(action: Action) -> Any:
        kernel = action.kernel
        assert kernel is not None
        inputs = [buffers[b] for b in action.inputs]
        sums = message_operands(runtime, inputs.pop(), action.ranges, dtype) if kernel.reads_sum else {}
        return engine.call(
            kernels[kernel.name].symbol,
            f"relaxc::{kernel.label}/bucket{piece.bucket}",
            _segments(runtime, sources, action, kernels[kernel.name], kernel.owner, sums),
            inputs=inputs,
            output=buffers[action.buffer] if action.buffer >= 0 else None,
            encoding_id=gradient.exchange.encoding_id,
            owner=kernel.owner,
        )

    return runtime_piece(runtime, piece, buffers, call)


def _segments(
    runtime: Any,
    sources: Sequence[GradientSource],
    action: Action,
    kernel: KernelPlan,
    owner: bool,
    sums: Mapping[Range, Any],
) -> list[Any]:
    """Return the runtime's Segment for each range of `action`.

    The engine looks up the `value` and `residual` operands in each iteration. The `sum` operand is bound here, because
    it points into a message buffer, whose address is fixed.
    """
    kinds = {"value": "value", "residual": "owner" if owner else "residual"}
    operands = {name: runtime.Operand(kinds[name]) for name in kernel.operands if name in kinds}
    return [
        runtime.Segment(
            r.parameter,
            r.first,
            r.elements,
            [operands.get(n) or sums[r] for n in kernel.operands],
            sources[r.parameter].offset,
        )
        for r in action.ranges
    ]
