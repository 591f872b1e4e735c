"""Binds kernels to memory: makes the C++ runtime's calls of the fused kernels of one bucket.

A call has a segment for each range of elements of a parameter, with an operand for each tensor that the kernel uses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import torch

from relaxc.build import native
from relaxc.kinds import OperandKind
from relaxc.manifest import GRAD, RESIDUAL, SQUARES, WEIGHT, FusedKernelPlan, KernelPlan, Operand, ProgramPlan
from relaxc.protocol.parameters import Parameter
from relaxc.runtime.exchange.buffers import BucketMemory, FlatBuffer, real_type
from relaxc.runtime.exchange.compression_error import SquaredErrors
from relaxc.runtime.exchange.offload import OffloadedBucket
from relaxc.runtime.model.optimizer_groups import optimizer_state
from relaxc.schedule.pieces import Range
from relaxc.schedule.plan_schedule import ScheduledBucket

BufferVersions = Mapping[Operand, int]
"""The version of each saved value or exchange buffer that a kernel uses."""


@dataclass(frozen=True)
class BoundBucket:
    """One bucket with its memory. `sources` are keyed by the number of the parameter."""

    bucket: ScheduledBucket
    sources: Mapping[int, native.GradientSource]
    memory: BucketMemory
    optimizer: torch.optim.Optimizer | None
    engine: native.Engine
    offloaded: OffloadedBucket | None = None
    """The copies in host memory that the kernels work on, if this worker offloads."""
    errors: dict[int, SquaredErrors] = field(default_factory=dict)
    """By the number of each compressed transfer that has been bound."""

    @cached_property
    def number(self) -> int:
        return self.bucket.number

    @cached_property
    def program(self) -> ProgramPlan:
        return self.bucket.program

    @cached_property
    def members(self) -> tuple[Parameter, ...]:
        return self.bucket.members

    @cached_property
    def body(self) -> int:
        return self.bucket.body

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

    def stays_encoded(self, transfer: int) -> bool:
        """Return whether a transfer's delayed result stays encoded until it is applied. It never does on the host."""
        return transfer in self.memory.encoded

    def kernel(self, kernels: Iterable[KernelPlan], name: str) -> KernelPlan:
        return next(k for k in kernels if k.kernel == name and k.dtype == self.dtype)

    def typed_kernel(self, fused_kernel: FusedKernelPlan) -> KernelPlan:
        """The variant of a fused kernel for the dtype of this bucket."""
        return next(k for k in fused_kernel.kernels if k.dtype == self.dtype)

    def segments(
        self, kernel: KernelPlan, ranges: Iterable[Range], bind: Callable[[Operand, Range], native.Operand]
    ) -> list[native.Segment]:
        """Make a segment for each range. `bind` gives the memory of one of the kernel's operands in a range."""
        return [
            native.Segment(
                r.parameter,
                r.first,
                r.elements,
                [bind(name, r) for name in kernel.operands],
                self.sources[r.parameter].offset,
            )
            for r in ranges
        ]

    def errors_of(self, transfer: int) -> SquaredErrors:
        if transfer not in self.errors:
            plan, workers = self.program.transfers[transfer], self.bucket.workers
            self.errors[transfer] = SquaredErrors(plan, self.members, workers, real_type(self.dtype), self.device)
        return self.errors[transfer]

    def add_measurement(
        self, call: native.Call, kernel: KernelPlan, transfer: int, ranges: Iterable[Range],
        bind: Callable[[Operand, Range], native.Operand], output: torch.Tensor | None,
    ) -> None:  # fmt: skip
        """Let `call`, made from the other arguments, measure its compression error now and then if it encodes."""
        if kernel.measure is None:
            return
        errors, encoding_id = self.errors_of(transfer), self.program.transfers[transfer].exchange.encoding_id
        rows = dict(zip(SQUARES, errors.sums, strict=True))

        def bind_sums(operand: Operand, range: Range) -> native.Operand:
            if operand in rows:
                return native.Operand("buffer", rows[operand], errors.column(range))
            return bind(operand, range)

        segments, label = self.segments(kernel.measure, ranges, bind_sums), f"relaxc::measure/bucket{self.number}"
        measure = self.engine.call(kernel.measure.symbol, label, segments, [], output, encoding_id)
        call.measure_with(measure, errors.last_iteration, errors.interval)

    def buffer_operand(self, flat: FlatBuffer, parameter: int, element: int) -> native.Operand:
        return native.Operand("buffer", flat.tensor, flat.position(parameter, element))

    def codec_state_operand(self, name: str, transfer: int, range: Range) -> native.Operand:
        """A codec's state has one element for each block, so this starts at the first block of the range."""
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
            return native.Operand("buffer", self._optimizer_state(operand, range.parameter), range.first)
        if operand == RESIDUAL:
            assert encoded is not None
            return self.buffer_operand(self.memory.residuals[encoded].worker, range.parameter, range.first)
        if operand.kind == OperandKind.CODEC:
            assert encoded is not None
            return self.codec_state_operand(operand.name, encoded, range)
        flat = self.memory.of(operand, versions.get(operand, 0))
        return self.buffer_operand(flat, range.parameter, 0 if flat.is_scalar else range.first)

    def _optimizer_state(self, operand: Operand, parameter: int) -> torch.Tensor:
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


def plain_calls(bucket: BoundBucket, number: int, versions: BufferVersions) -> list[native.Call]:
    """The call of a fused kernel that neither encodes nor decodes messages."""
    fused_kernel = bucket.program.fused_kernels[number]
    ranges = [Range(p.number, 0, p.elements) for p in bucket.members if p.elements or fused_kernel.writes_scalars]
    return [_call(bucket, number, bucket.typed_kernel(fused_kernel), ranges, versions)]


def zero_copy_send(bucket: BoundBucket, number: int, range: Range, message: torch.Tensor) -> native.Call:
    """A call that makes `message` a view of a weight's memory, so that the weight is sent without a copy."""
    fused_kernel = bucket.program.fused_kernels[number]
    operand = bucket.operand(WEIGHT, range, {}, (), fused_kernel.encodes)
    segment = native.Segment(range.parameter, range.first, range.elements, [operand])
    return bucket.engine.call("", f"relaxc::zero_copy/bucket{bucket.number}", [segment], [], message)


def message_call(
    bucket: BoundBucket, number: int, ranges: Sequence[Range], versions: BufferVersions, inputs: Sequence[torch.Tensor],
    output: torch.Tensor | None, decode_reference: native.DecodeReferences | None = None, own_input: int = -1,
) -> native.Call:  # fmt: skip
    """The call of a fused kernel that encodes the message `output`, or decodes the messages `inputs` of one piece.

    `decode_reference` is for a codec that decodes with the receiver's value.
    `own_input` is the position of this worker's own message in `inputs`, or -1.
    """
    kernel = bucket.typed_kernel(bucket.program.fused_kernels[number])
    return _call(bucket, number, kernel, ranges, versions, inputs, output, decode_reference, own_input)


def _call(
    bucket: BoundBucket, number: int, kernel: KernelPlan, ranges: Sequence[Range], versions: BufferVersions,
    inputs: Sequence[torch.Tensor] = (), output: torch.Tensor | None = None,
    decode_reference: native.DecodeReferences | None = None, own_input: int = -1,
) -> native.Call:  # fmt: skip
    fused_kernel = bucket.program.fused_kernels[number]

    def bind(operand: Operand, range: Range) -> native.Operand:
        return bucket.operand(operand, range, versions, fused_kernel.writes, fused_kernel.encodes)

    transfer = fused_kernel.transfer
    encoding_id = 0 if transfer is None else bucket.program.transfers[transfer].exchange.encoding_id
    label = f"relaxc::{fused_kernel.label}/bucket{bucket.number}"
    segments = bucket.segments(kernel, ranges, bind)
    call = bucket.engine.call(
        kernel.symbol, label, segments, list(inputs), output, encoding_id, False, decode_reference, own_input
    )
    if fused_kernel.encodes is not None:
        bucket.add_measurement(call, kernel, fused_kernel.encodes, ranges, bind, output)
    return call
