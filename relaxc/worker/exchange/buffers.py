"""The memory of one bucket: algorithm states, saved values, communication buffers and error-feedback residuals.

Each of them is one flat tensor in the compute dtype; only buffers of gradients have the dtype of the parameters, the
residuals of most codecs are bf16, and results of round8 take one byte. The parameters of the bucket are concatenated in
the tensor, each in its own memory order. A parameter scalar has one element for each parameter. On a device, saved
values and exchange buffers have memory only while they are needed.

Memory *on demand* is allocated and released for a tensor that is used only at times, as FSDP does for unsharded
parameters. Such a tensor covers its whole storage, and only the storage is resized. So its views, and the kernel calls
that are bound to it, stay valid. runtime/kernels/on_demand.h is the C++ counterpart.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch

from relaxc.model.parameters import DTYPES
from relaxc.plan.enums import WHOLE, Extent, OperandKind, Shape
from relaxc.plan.extents import resized
from relaxc.plan.manifest import Operand, SavedValuePlan, StatePlan, TransferPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.liveness import Version
from relaxc.plan.schedule.plan_schedule import ScheduledBucket
from relaxc.plan.schedule.routes import residual_of
from relaxc.plan.schedule.transfers import stays_encoded

CPU = torch.device("cpu")
F8 = torch.float8_e5m2
F8_SCALE = 256
"""A stored result of round8 has the type F8, and holds F8_SCALE times the value."""


def allocates_on_demand(device: torch.device) -> bool:
    """Return whether buffers and messages on this device release their memory between uses.

    On an accelerator the memory returns to torch's caching allocator, where activations can take it. The CPU has no
    such allocator, so there each use would cost page faults.
    """
    return device.type != "cpu"


def is_allocated(tensor: torch.Tensor) -> bool:
    return tensor.untyped_storage().nbytes() >= tensor.nbytes


def allocate(tensor: torch.Tensor) -> None:
    """Allocate uninitialized memory for a tensor, unless it has memory already."""
    if not is_allocated(tensor):
        tensor.untyped_storage().resize_(tensor.nbytes)


def release(tensor: torch.Tensor) -> torch.Tensor:
    """Free the memory of a tensor, and return the tensor. The current stream must be ordered after all its uses."""
    if tensor.is_cuda and tensor.numel() and is_allocated(tensor):
        tensor.record_stream(torch.cuda.current_stream(tensor.device))  # another stream may have allocated it
    tensor.untyped_storage().resize_(0)
    return tensor


def move_to_cpu(tensor: torch.Tensor) -> None:
    """Move a tensor to CPU memory in place. Its earlier views lose their memory."""
    values = tensor.to("cpu", copy=True)
    release(tensor).data = values


@dataclass(frozen=True)
class FlatBuffer:
    """`tensor` has `numels[p]` elements of parameter p, from `offsets[p]` on.

    The residual of an owner has only the elements that this worker owns. The elements of parameter p start at
    `owned_from[p]`.
    """

    tensor: torch.Tensor
    offsets: Mapping[int, int]
    numels: Mapping[int, int]
    owned_from: Mapping[int, int]
    is_scalar: bool = False
    """Whether the buffer has one number for each parameter."""
    extent: Extent = WHOLE

    def view(self, parameter: int) -> torch.Tensor:
        start = self.offsets[parameter]
        return self.tensor[start : start + self.numels[parameter]]

    def position(self, parameter: int, element: int) -> int:
        """Return the position of an element of a parameter in `tensor`."""
        return self.offsets[parameter] + element - self.owned_from.get(parameter, 0)


@dataclass(frozen=True)
class ErrorFeedback:
    """The residuals of one transfer: of this worker's messages, and of the means that it encodes as their owner."""

    worker: FlatBuffer
    owner: FlatBuffer


class NamedBuffer(NamedTuple):
    """A flat buffer of a bucket. state/tensor_entries.py lists the kinds and names."""

    kind: str
    name: str
    flat: FlatBuffer
    transfer: TransferPlan | None = None
    """The transfer that the buffer belongs to. None for states and saved values."""
    temporary: Version | None = None
    """The operand and its version, if the buffer is a saved value or an exchange buffer."""


@dataclass(frozen=True)
class BucketMemory:
    """The flat buffers of a bucket. `states` are by name, the others by the index of the saved value or transfer.

    A saved value or an exchange buffer has several versions if several exchanges may be in flight. The states in
    `codecs` are by name, and have one element for each codec block.
    """

    transfers: tuple[TransferPlan, ...]
    states: dict[str, FlatBuffer]
    saved_values: tuple[tuple[FlatBuffer, ...], ...]
    exchange_buffers: tuple[tuple[FlatBuffer, ...], ...]
    residuals: tuple[ErrorFeedback, ...]
    codecs: tuple[dict[str, FlatBuffer], ...] = ()
    on_demand: bool = False
    """Whether temporaries and messages have memory only while they are needed."""
    encoded: frozenset[int] = frozenset()
    """The indices of the transfers whose delayed result stays encoded."""

    def of(self, operand: Operand, version: int) -> FlatBuffer:
        """Return the buffer of a kernel's operand."""
        temporaries = self.saved_values if operand.kind == OperandKind.SAVED else self.exchange_buffers
        return temporaries[operand.number][version] if operand.is_temporary else self.states[operand.name]

    def named(self) -> Iterator[NamedBuffer]:
        """Yield all buffers. A residual that the exchange keeps is listed even if this worker has no elements of it."""
        yield from (NamedBuffer("state", name, flat) for name, flat in self.states.items())
        for index, versions in enumerate(self.saved_values):
            for version, flat in enumerate(versions):
                yield NamedBuffer("saved", f"{index}.{version}", flat, None, (Operand.saved(index), version))
        for index, transfer in enumerate(self.transfers):
            name = "grad" if transfer.is_gradient_exchange else str(index)
            exchange = transfer.exchange
            for version, flat in enumerate(self.exchange_buffers[index]):
                yield NamedBuffer("buffer", f"{name}.{version}", flat, transfer, (Operand.buffer(index), version))
            for state, flat in self.codecs[index].items():
                yield NamedBuffer("codec", f"{name}.{state}", flat, transfer)
            if exchange.feedback != "none" and exchange.codec:
                yield NamedBuffer("residual", name, self.residuals[index].worker, transfer)
            if exchange.feedback == "both" and exchange.codec:
                yield NamedBuffer("owner", name, self.residuals[index].owner, transfer)


def make_memory(bucket: ScheduledBucket, device: torch.device = CPU) -> BucketMemory:
    """Allocate the memory of a bucket. All values are zero, except the states of codecs.

    On a device the temporaries have no memory yet, except for the buffer of an all-reduce of gradients.
    """
    program = bucket.program
    members = bucket.members
    workers = bucket.workers
    rank = bucket.rank
    real = real_type(bucket.dtype)
    sent = next(d for d, name in DTYPES.items() if name == bucket.dtype) if bucket.holds_gradients else real

    def allocate(
        numel: Callable[[Parameter], int], owned_from: Mapping[int, int] | None = None, dtype: torch.dtype = real
    ) -> FlatBuffer:
        offsets = {}
        numels = {p.index: numel(p) for p in members}
        total = 0
        for index, elements in numels.items():
            offsets[index] = total
            total += elements
        return FlatBuffer(torch.zeros(total, dtype=dtype, device=device), offsets, numels, owned_from or {})

    def of_shape(plan: StatePlan | SavedValuePlan | TransferPlan, dtype: torch.dtype = real) -> FlatBuffer:
        is_scalar = plan.shape == Shape.PARAMETER_SCALAR
        flat = allocate(lambda p: 1 if is_scalar else resized(p, plan.extent).elements, dtype=dtype)
        return replace(flat, is_scalar=is_scalar, extent=plan.extent)

    is_on_demand = allocates_on_demand(device)
    encoded = frozenset(n for n, t in enumerate(program.transfers) if is_on_demand and stays_encoded(t, workers))

    def temporary(plan: SavedValuePlan | TransferPlan, dtype: torch.dtype = real) -> FlatBuffer:
        flat = of_shape(plan, dtype)
        if is_on_demand and not (flat.is_scalar or bucket.holds_gradients):
            release(flat.tensor)
        return flat

    def residuals(transfer: TransferPlan) -> ErrorFeedback:
        exchange = transfer.exchange
        sizes = {p.index: residual_of(exchange, resized(p, transfer.extent), workers, rank) for p in members}
        owned = {index: size.owner for index, size in sizes.items()}
        firsts = {index: first for index, (first, _) in owned.items()}
        dtype = torch.bfloat16 if exchange.codec and exchange.codec.layout.has_bf16_residuals(bucket.dtype) else real
        worker = allocate(lambda p: sizes[p.index].worker, dtype=dtype)
        owner = allocate(lambda p: owned[p.index][1] - owned[p.index][0], firsts, dtype)
        return ErrorFeedback(replace(worker, extent=transfer.extent), replace(owner, extent=transfer.extent))

    def codec_states(transfer: TransferPlan) -> dict[str, FlatBuffer]:
        codec = transfer.exchange.codec
        if codec is None or not codec.states:
            return {}
        sizes = {p.index: resized(p, transfer.extent).elements for p in members}
        blocks = {index: -(-size // codec.layout.block_of(size)) for index, size in sizes.items()}
        states = {name: allocate(lambda p: blocks[p.index]) for name, _ in codec.states}
        for name, value in codec.states:
            states[name].tensor.fill_(value)
        return states

    return BucketMemory(
        program.transfers,
        {s.name: of_shape(s, F8 if s.is_f8 else real) for s in program.states if s.shape != Shape.CPU_SCALAR},
        tuple(tuple(temporary(s, F8 if s.is_f8 else real) for _ in range(s.copies)) for s in program.saved_values),
        tuple(tuple(temporary(t, sent) for _ in range(t.copies if t.has_buffer else 0)) for t in program.transfers),
        tuple(map(residuals, program.transfers)),
        tuple(map(codec_states, program.transfers)),
        is_on_demand,
        encoded,
    )


def real_type(dtype: str) -> torch.dtype:
    """Return the arithmetic type of a parameter's dtype."""
    return torch.float64 if dtype == "f64" else torch.float32
