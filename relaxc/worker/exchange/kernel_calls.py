"""Binds kernels to memory: builds the C++ runtime's calls of a bucket's fused kernels and of its route's kernels.

A call has a segment for each range of elements of a parameter, with an operand for each tensor that the kernel uses.

The kernels of a route encode, add and decode messages. The exchange thread runs these kernels between messages. For a
result that stays encoded, the training thread runs the kernels that decode it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate

import numpy as np
import torch

from relaxc.build import native
from relaxc.model.training_objects import optimizer_state
from relaxc.plan.enums import ActionKind, OperandKind
from relaxc.plan.extents import resized
from relaxc.plan.manifest import (
    FACTORS,
    GRAD,
    RESIDUAL,
    SQUARES,
    STACK,
    VALUE,
    WEIGHT,
    FusedKernelPlan,
    KernelPlan,
    Operand,
    ProgramPlan,
    TransferPlan,
)
from relaxc.plan.parameters import Parameter
from relaxc.plan.routes import kernels_of
from relaxc.plan.schedule.plan_schedule import ScheduledBucket
from relaxc.plan.schedule.routes import Chunk, Range
from relaxc.plan.schedule.transfers import Action, MessageCall
from relaxc.worker.exchange.buffers import BucketMemory, FlatBuffer, real_type, release
from relaxc.worker.exchange.offload import OffloadedBucket

ITERATIONS_BETWEEN_MEASUREMENTS = 50
ROUNDS_BETWEEN_MEASUREMENTS = 10
"""For asynchronous exchanges, whose kernels know the round and not the iteration."""

BufferVersions = Mapping[Operand, int]
"""The version of each saved value or exchange buffer that a kernel uses."""

Messages = Sequence[Sequence[torch.Tensor]]
"""The messages of a transfer, by piece."""


class SquaredErrors:
    """The latest compression error of one transfer of one bucket.

    Row 0 of `sums` has the squared errors and row 1 the squared values, with a column for each codec block. Each
    encoding kernel has a variant that also stores these sums. The C++ runtime runs it first if a measurement is due.
    """

    def __init__(
        self,
        transfer: TransferPlan,
        members: Sequence[Parameter],
        workers: int,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        codec = transfer.exchange.codec
        self._block = codec.layout.block if codec is not None and codec.layout.unit == "block" else 0
        """0 if each segment is one block. A parameter then has at most one segment for each worker."""
        self._members = [resized(p, transfer.extent) for p in members if p.elements]
        columns = [-(-p.elements // self._block) if self._block else workers for p in self._members]
        self._first_columns = {p.index: int(n) for p, n in zip(self._members, np.cumsum([0, *columns]), strict=False)}
        self._segments: dict[int, dict[int, int]] = defaultdict(dict)
        """By parameter and first element, the index of each segment that is one block."""
        self.sums = torch.zeros(2, sum(columns), dtype=dtype, device=device)
        self.interval = ROUNDS_BETWEEN_MEASUREMENTS if transfer.asynchronous else ITERATIONS_BETWEEN_MEASUREMENTS
        self.last_iteration = torch.full((1,), -1, dtype=torch.int64, device="cpu")
        """The iteration of the latest measurement. All calls of the transfer share it (runtime/kernels/call.h)."""

    def column(self, range: Range) -> int:
        """Return the column of the first block of a range."""
        segments = self._segments[range.parameter]
        block = range.first // self._block if self._block else segments.setdefault(range.first, len(segments))
        return self._first_columns.get(range.parameter, 0) + block

    def by_parameter(self) -> Iterator[tuple[str, float, float]]:
        """Yield each parameter's name with its two sums, without the blocks that are not finite.

        This doesn't wait for a measurement that is running, so some blocks may still have their previous sums.
        """
        if int(self.last_iteration) >= 0 and self._members:
            sums = self.sums.cpu().numpy().astype(np.float64)
            sums[:, ~np.isfinite(sums).all(0)] = 0
            errors, values = np.add.reduceat(sums, list(self._first_columns.values()), axis=1).tolist()
            yield from zip((p.name for p in self._members), errors, values, strict=True)


@dataclass(frozen=True)
class BoundBucket:
    """One bucket with its memory. `sources` are keyed by the index of the parameter."""

    bucket: ScheduledBucket
    sources: Mapping[int, native.GradientSource]
    memory: BucketMemory
    optimizer: torch.optim.Optimizer | None
    engine: native.Engine
    offloaded: OffloadedBucket | None = None
    """The copies in CPU memory that the kernels work on, if this worker offloads."""
    errors: dict[int, SquaredErrors] = field(default_factory=dict)
    """The compression errors of each compressed transfer that has been bound, by the transfer's index."""
    optimizer_states: dict[tuple[Operand, int], torch.Tensor] = field(default_factory=dict)
    """The optimizer's states that have been bound, by operand and parameter. See `for_kernel`."""
    scales: dict[tuple[Operand, int], torch.Tensor] = field(default_factory=dict)
    """The operands of `equilibrate`, by operand and parameter. `Equilibration` adds them."""

    @cached_property
    def index(self) -> int:
        return self.bucket.index

    @cached_property
    def program(self) -> ProgramPlan:
        return self.bucket.program

    @cached_property
    def members(self) -> tuple[Parameter, ...]:
        return self.bucket.members

    @cached_property
    def dtype(self) -> str:
        return self.bucket.dtype

    @cached_property
    def kernel_sources(self) -> Mapping[int, native.GradientSource]:
        """The weights and gradients as the kernels see them."""
        return self.sources if self.offloaded is None else self.offloaded.sources

    @cached_property
    def device(self) -> torch.device:
        """The device of the kernels, of `memory` and of the messages."""
        return next(iter(self.kernel_sources.values())).local.device

    @cached_property
    def optimizer_readers(self) -> set[int]:
        """The fused kernels that read states of the optimizer. Any step may replace these tensors."""
        operands = (self.typed_kernel(kernel).operands for kernel in self.program.fused_kernels)
        return {n for n, each in enumerate(operands) if any(o.kind == OperandKind.OPTIMIZER for o in each)}

    def for_kernel(self, kernel: int) -> BoundBucket:
        """Return the bucket with which to bind the calls of one run of a fused kernel.

        An optimizer's state may need a converted copy, or zeros in its place. All calls of the run share this tensor,
        and it is freed with them.
        """
        return replace(self, optimizer_states={}) if kernel in self.optimizer_readers else self

    def typed_kernel(self, fused_kernel: FusedKernelPlan) -> KernelPlan:
        """Return the variant of a fused kernel for the dtype of this bucket."""
        return next(k for k in fused_kernel.kernels if k.dtype == self.dtype)

    def segments(
        self, kernel: KernelPlan, ranges: Iterable[Range], bind: Callable[[Operand, Range], native.Operand]
    ) -> list[native.Segment]:
        """Make a segment for each range. `bind` gives the memory of one of the kernel's operands in a range."""
        segments = []
        for r in ranges:
            operands = [bind(operand, r) for operand in kernel.operands]
            offset = self.sources[r.parameter].offset
            segments.append(native.Segment(r.parameter, r.first, r.elements, operands, offset))
        return segments

    def errors_of(self, transfer: int) -> SquaredErrors:
        if transfer not in self.errors:
            plan = self.program.transfers[transfer]
            workers = self.bucket.workers
            self.errors[transfer] = SquaredErrors(plan, self.members, workers, real_type(self.dtype), self.device)
        return self.errors[transfer]

    def add_measurement(
        self,
        call: native.Call,
        kernel: KernelPlan,
        transfer: int,
        ranges: Iterable[Range],
        bind: Callable[[Operand, Range], native.Operand],
        output: torch.Tensor | None,
    ) -> None:
        """If `call` encodes, let it measure its compression error now and then. The other arguments describe `call`."""
        if kernel.measure is None:
            return
        errors = self.errors_of(transfer)
        encoding_id = self.program.transfers[transfer].exchange.encoding_id
        rows = dict(zip(SQUARES, errors.sums, strict=True))

        def bind_sums(operand: Operand, range: Range) -> native.Operand:
            if operand in rows:
                return native.Operand("buffer", rows[operand], errors.column(range))
            return bind(operand, range)

        segments = self.segments(kernel.measure, ranges, bind_sums)
        label = f"relaxc::measure/bucket{self.index}"
        measure = self.engine.call(kernel.measure.symbol, label, segments, [], output, encoding_id)
        call.measure_with(measure, errors.last_iteration, errors.interval)

    def buffer_operand(self, flat: FlatBuffer, parameter: int, element: int) -> native.Operand:
        return native.Operand("buffer", flat.tensor, flat.position(parameter, element))

    def codec_state_operand(self, name: str, transfer: int, range: Range) -> native.Operand:
        """Bind a codec's state, which has one element for each block, from the first block of the range on."""
        flat = self.memory.codecs[transfer][name]
        codec = self.program.transfers[transfer].exchange.codec
        assert codec is not None
        block = codec.layout.block_of(range.elements)
        return self.buffer_operand(flat, range.parameter, range.first // block)

    def operand(
        self, operand: Operand, range: Range, versions: BufferVersions, written: Sequence[Operand], encoded: int | None
    ) -> native.Operand:
        """Bind an operand of a fused kernel. `encoded` is the transfer whose messages the kernel encodes, if any."""
        source = self.kernel_sources[range.parameter]
        if operand in (WEIGHT, GRAD):
            return native.Operand("weight" if operand == WEIGHT else "gradient", source, written=operand in written)
        if operand.kind == OperandKind.OPTIMIZER:
            if (key := (operand, range.parameter)) not in self.optimizer_states:
                self.optimizer_states[key] = self.optimizer_state(*key)
            return native.Operand("buffer", self.optimizer_states[key], range.first)
        if operand == RESIDUAL:
            assert encoded is not None
            return self.buffer_operand(self.memory.residuals[encoded].worker, range.parameter, range.first)
        if operand.kind == OperandKind.CODEC:
            assert encoded is not None
            return self.codec_state_operand(operand.name, encoded, range)
        flat = self.memory.of(operand, versions.get(operand, 0))
        return self.buffer_operand(flat, range.parameter, 0 if flat.is_scalar else range.first)

    def optimizer_state(self, operand: Operand, parameter: int) -> torch.Tensor:
        """Return an optimizer state as a flat tensor in the parameter's memory order and dtype.

        Before the optimizer's first step the tensor has zeros.
        """
        source = self.sources[parameter]
        weight = source.local
        if self.offloaded is not None:
            value = self.offloaded.copies[operand][parameter].tensor
        elif (state := optimizer_state(self.optimizer, source.parameter, operand.name)) is None:
            value = torch.zeros_like(weight)
        elif (state.shape, state.dtype, state.stride()) != (weight.shape, weight.dtype, weight.stride()):
            value = torch.empty_like(weight).copy_(state.expand_as(weight))
        else:
            value = state
        return value.as_strided((weight.numel(),), (1,))


def plain_calls(bucket: BoundBucket, index: int, versions: BufferVersions) -> list[native.Call]:
    """Return the call of a fused kernel that neither encodes nor decodes messages."""
    fused_kernel = bucket.program.fused_kernels[index]
    members = [resized(p, fused_kernel.extent) for p in bucket.members]
    ranges = [Range(p.index, 0, p.elements) for p in members if p.elements or fused_kernel.writes_scalars]
    return [fused_call(bucket, index, ranges, versions)]


def zero_copy_send(bucket: BoundBucket, index: int, range: Range, message: torch.Tensor) -> native.Call:
    """Return a call that makes `message` a view of a weight's memory, so that the weight is sent without a copy."""
    fused_kernel = bucket.program.fused_kernels[index]
    operand = bucket.operand(WEIGHT, range, {}, (), fused_kernel.encodes)
    segment = native.Segment(range.parameter, range.first, range.elements, [operand])
    return bucket.engine.call("", f"relaxc::zero_copy/bucket{bucket.index}", [segment], [], message)


def fused_call(
    bucket: BoundBucket,
    index: int,
    ranges: Sequence[Range],
    versions: BufferVersions,
    inputs: Sequence[torch.Tensor] = (),
    output: torch.Tensor | None = None,
    decode_reference: native.DecodeReferences | None = None,
    own_input: int = -1,
) -> native.Call:
    """Return the call of a fused kernel. It may encode the message `output`, or decode the `inputs` of one piece.

    `decode_reference` is for a codec that decodes with the receiver's value.
    `own_input` is the position of this worker's own message in `inputs`, or -1.
    """
    fused_kernel = bucket.program.fused_kernels[index]
    kernel = bucket.typed_kernel(fused_kernel)

    def bind(operand: Operand, range: Range) -> native.Operand:
        return bucket.operand(operand, range, versions, fused_kernel.writes, fused_kernel.encodes)

    transfer = fused_kernel.transfer
    encoding_id = 0 if transfer is None else bucket.program.transfers[transfer].exchange.encoding_id
    label = f"relaxc::{fused_kernel.label}/bucket{bucket.index}"
    segments = bucket.segments(kernel, ranges, bind)
    call = bucket.engine.call(
        kernel.symbol, label, segments, list(inputs), output, encoding_id, False, decode_reference, own_input
    )
    if fused_kernel.encodes is not None:
        bucket.add_measurement(call, kernel, fused_kernel.encodes, ranges, bind, output)
    return call


def route_kernel_call(
    bucket: BoundBucket, index: int, version: int, action: Action, messages: Sequence[torch.Tensor]
) -> native.Call:
    """Return the call of the route's kernel that `action` runs, for transfer `index` of a bucket."""
    exchange = bucket.program.transfers[index].exchange
    kernel = action.kernel
    assert kernel is not None
    plan = next(k for k in exchange.kernels if k.kernel == kernel.name and k.dtype == bucket.dtype)
    residual = bucket.memory.residuals[index]
    inputs = [messages[i] for i in action.inputs]

    def bind(operand: Operand, range: Range) -> native.Operand:
        if operand.kind == OperandKind.CODEC:
            return bucket.codec_state_operand(operand.name, index, range)
        if operand in (STACK, FACTORS):
            return native.Operand("buffer", bucket.scales[operand, range.parameter], 0)
        if operand == RESIDUAL:
            return bucket.buffer_operand(
                residual.owner if kernel.owner else residual.worker, range.parameter, range.first
            )
        assert operand == VALUE, f"a route's kernel has no operand {operand}"
        if bucket.bucket.holds_gradients:
            return native.Operand("gradient", bucket.kernel_sources[range.parameter], written=kernel.decodes)
        return bucket.buffer_operand(bucket.memory.exchange_buffers[index][version], range.parameter, range.first)

    segments = bucket.segments(plan, action.ranges, bind)
    output = messages[action.buffer] if action.buffer >= 0 else None
    label = f"relaxc::{kernel.label}/bucket{bucket.index}"
    call = bucket.engine.call(plan.symbol, label, segments, inputs, output, exchange.encoding_id, kernel.owner)
    bucket.add_measurement(call, plan, index, action.ranges, bind, output)
    return call


def decode_call(bucket: BoundBucket, index: int, version: int, call: MessageCall, messages: Messages) -> native.Call:
    """Return the call that decodes one piece of a result that stays encoded, and writes it to the exchange buffer."""
    exchange = bucket.program.transfers[index].exchange
    kernels = kernels_of(exchange.kind, exchange.route, exchange.feedback, exchange.encoded)
    action = Action(ActionKind.RUN, next(k for k in kernels if k.decodes), call.ranges, call.buffers)
    return route_kernel_call(bucket, index, version, action, messages[call.piece])


@dataclass(frozen=True)
class ChunkCalls:
    """The calls that apply an encoded result chunk by chunk, so that the whole result is never decoded at once."""

    decoded: torch.Tensor
    """The buffer for one decoded chunk."""
    calls: Sequence[tuple[native.Call, native.Call]]
    """For each chunk, the call that decodes it to `decoded`, and the call of the fused kernel that reads it."""


def chunk_calls(
    bucket: BoundBucket,
    kernel: int,
    versions: BufferVersions,
    index: int,
    decodes: Sequence[MessageCall],
    messages: Messages,
) -> ChunkCalls:
    """Bind a fused kernel that reads the result of transfer `index` chunk by chunk. Its buffer has no memory yet."""
    largest = max(sum(r.elements for r in call.ranges) for call in decodes)
    decoded = bucket.memory.exchange_buffers[index][0].tensor.new_empty(largest)
    calls = []
    for call in decodes:
        narrow = _with_buffer(bucket, index, decoded, call.ranges)
        reads = fused_call(narrow, kernel, call.ranges, versions)
        calls.append((decode_call(narrow, index, 0, call, messages), reads))
    return ChunkCalls(release(decoded), calls)


@dataclass(frozen=True)
class _PartialBuffer(FlatBuffer):
    """A buffer that has only some ranges. `starts` has their positions, by parameter and first element."""

    starts: Mapping[tuple[int, int], int] = field(default_factory=dict)

    def position(self, parameter: int, element: int) -> int:
        return self.starts[parameter, element]


def _with_buffer(bucket: BoundBucket, index: int, decoded: torch.Tensor, chunk: Chunk) -> BoundBucket:
    """Return a copy of the bucket whose exchange buffer is `decoded`, which has only the elements of `chunk`."""
    starts = zip(chunk, accumulate((r.elements for r in chunk), initial=0), strict=False)
    flat = _PartialBuffer(decoded, {}, {}, {}, starts={(r.parameter, r.first): start for r, start in starts})
    buffers = list(bucket.memory.exchange_buffers)
    buffers[index] = (flat,) * len(buffers[index])
    return replace(bucket, memory=replace(bucket.memory, exchange_buffers=tuple(buffers)))
