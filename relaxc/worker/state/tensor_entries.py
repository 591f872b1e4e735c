"""Enumerates the persistent tensors of a plan, such as algorithm states and residuals, as one list of named entries.

Checkpoints and state transfers to new members both walk this list. A key ends in `/NAME`, the parameter's name.
T is the index of a transfer in its program, or `grad` for the gradient exchange.

    state/STATE        a state of the program
    saved/N.COPY       saved value N, if a delayed block reads it; zeros if no exchange in flight uses this copy
    buffer/T.COPY      the decoded result of a delayed exchange; zeros likewise. Omitted if `lacks_results_in_flight`.
    codec/T.STATE      a state of the codec
    residual/T         the compression error of the worker's own messages
    owner/T            the compression error of the means that the worker encodes, for the elements that it owns
"""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch

from relaxc.plan.enums import WHOLE, OperandKind
from relaxc.plan.manifest import Operand, ProgramPlan
from relaxc.plan.parameters import Parameter
from relaxc.plan.schedule.liveness import Version, is_awaited_later, outlives_iteration
from relaxc.plan.schedule.plan_schedule import ScheduledBucket
from relaxc.worker.attach_results import Connection, ScheduledPlan
from relaxc.worker.exchange import buffers
from relaxc.worker.exchange.buffers import F8, F8_SCALE, NamedBuffer, real_type
from relaxc.worker.exchange.gradients import has_scaled_residuals
from relaxc.worker.exchange.kernel_calls import BoundBucket

RESIDUAL_KINDS = frozenset({"residual", "owner"})
KINDS = RESIDUAL_KINDS | {"state", "saved", "buffer", "codec"}
KEY = re.compile(r"(.*?)(?:/rank(\d+))?(?:/shard(\d+)\.(\d+))?")


class Key(NamedTuple):
    """A key of the plan's state. Its text is a string, since torch.distributed.checkpoint takes no other keys."""

    stem: str
    """`KIND/NAME/PARAMETER`, or `control/PARAMETER/NAME`."""
    rank: int | None = None
    """The worker that the value belongs to."""
    part: tuple[int, int] | None = None
    """For a value that fits only one shard: the index of this shard, and the number of all shards."""

    @classmethod
    def parse(cls, text: str) -> Key:
        stem, rank, part, parts = KEY.fullmatch(text).groups()  # type: ignore[union-attr]  # any text matches
        return cls(stem, None if rank is None else int(rank), None if part is None else (int(part), int(parts)))

    def __str__(self) -> str:
        rank = "" if self.rank is None else f"/rank{self.rank}"
        return self.stem + rank + ("" if self.part is None else f"/shard{self.part[0]}.{self.part[1]}")

    @property
    def kind(self) -> str:
        return self.stem.partition("/")[0]

    @property
    def parameter(self) -> str:
        return self.stem.split("/")[1 if self.kind == "control" else -1]


def values_of_rank(state: Mapping[str, Any], rank: int) -> dict[str, Any]:
    """Return the values of one worker in `state`, by the stems of their keys."""
    return {key.stem: value for text, value in state.items() if (key := Key.parse(text)).rank == rank}


@dataclass(frozen=True)
class Entry:
    """The part of a flat buffer that belongs to one parameter."""

    buffer: NamedBuffer
    bucket: ScheduledBucket
    parameter: Parameter
    scale: float
    """The factor by which the values in `view` are multiplied. It is the loss scale for a residual of the gradient
    exchange, F8_SCALE for a tensor of type F8, and otherwise 1."""
    read: Callable[[int], torch.Tensor]
    """Returns the values of a parameter."""

    @property
    def key(self) -> str:
        return f"{self.buffer.kind}/{self.buffer.name}/{self.parameter.name}"

    @property
    def is_residual(self) -> bool:
        return self.buffer.kind in RESIDUAL_KINDS

    @property
    def depends_on_sharding(self) -> bool:
        """Whether each shard computes its own value, such as a factor or a norm, and not a slice of a larger tensor."""
        flat, kernels = self.buffer.flat, self.bucket.program.fused_kernels
        return any(kernel.computes_norm for kernel in kernels) if flat.is_scalar else flat.extent != WHOLE

    def is_error_state(self, scheduled: ScheduledPlan) -> bool:
        """Whether this is a state that is valid only together with the states of all other workers."""
        body = scheduled.manifest.bodies[self.bucket.body]
        return self.buffer.kind == "state" and self.buffer.name in body.error_states

    @property
    def elements(self) -> int:
        return self.buffer.flat.numels[self.parameter.index]

    @property
    def view(self) -> torch.Tensor:
        """The memory to write the entry to: flat, in the memory order of the parameter. It may have no elements.

        A temporary gets memory if it has none, so call `PlanPrograms.release_temporaries` after the last write.
        """
        buffers.allocate(self.buffer.flat.tensor)
        return self.buffer.flat.view(self.parameter.index)

    @property
    def first(self) -> int:
        """The position in the parameter of the first element of `view`."""
        return self.buffer.flat.owned_from.get(self.parameter.index, 0)

    def unscaled(self) -> torch.Tensor:
        """Return the values without their scale. They may share the memory of `view`."""
        values = self.read(self.parameter.index)
        if values.dtype == F8:
            values = values.to(real_type(self.bucket.dtype))
        return values if self.scale == 1 else values / self.scale

    def cpu_copy(self) -> torch.Tensor:
        """Return the values as a checkpoint holds them: in the buffer's type, or for F8 exactly in bf16."""
        dtype = self.buffer.flat.tensor.dtype
        return self.unscaled().to("cpu", torch.bfloat16 if dtype == F8 else dtype, copy=True)


def entries(connection: Connection) -> Iterator[Entry]:
    """Yield all entries of a worker. Their values are complete only while no exchange is in flight."""
    for bound in connection.buckets:
        bucket = bound.bucket
        for buffer in bound.memory.named():
            if buffer.temporary is not None and not _is_saved(connection, bucket.program, buffer.temporary[0]):
                continue
            read: Callable[[int], torch.Tensor]
            read = buffer.flat.view if buffer.temporary is None else partial(_read, connection, bound, buffer.temporary)
            scale = connection.gradients.scale if has_scaled_residuals(bound) and buffer.kind in RESIDUAL_KINDS else 1.0
            scale = F8_SCALE if buffer.flat.tensor.dtype == F8 else scale
            yield from (Entry(buffer, bucket, parameter, scale, read) for parameter in bucket.members)


def _is_saved(connection: Connection, program: ProgramPlan, temporary: Operand) -> bool:
    """Whether this process saves a temporary. A follower leaves out the results that its leader will broadcast."""
    is_left_out = connection.programs.transfers.lacks_results_in_flight and is_awaited_later(program, temporary)
    return outlives_iteration(program, temporary) and not is_left_out


def _is_in_flight(connection: Connection, bucket: BoundBucket, temporary: Version) -> bool:
    groups = ((programs, group) for programs in connection.programs.per_optimizer for group in programs.lockstep_groups)
    return next(temporary in p.in_flight(group) for p, group in groups if any(b is bucket for b in group.buckets))


def _read(connection: Connection, bucket: BoundBucket, temporary: Version, parameter: int) -> torch.Tensor:
    """Return the values of a parameter in a temporary. A result that stays encoded is decoded into a copy."""
    (operand, version), flat = temporary, bucket.memory.of(*temporary)
    if not _is_in_flight(connection, bucket, temporary):
        return flat.tensor.new_zeros(flat.numels[parameter])
    if operand.kind == OperandKind.SAVED or operand.number not in bucket.memory.encoded:
        return flat.view(parameter)
    was_allocated = buffers.is_allocated(flat.tensor)
    if not was_allocated:
        buffers.allocate(flat.tensor)
        flat.tensor.zero_()  # a change of members drops the exchanges in flight
    connection.programs.transfers.decode(bucket, operand.number, version)
    values = flat.view(parameter).clone()
    if not was_allocated:
        buffers.release(flat.tensor)
    return values


def replicated_values(scheduled: ScheduledPlan, connection: Connection) -> list[tuple[str, torch.Tensor]]:
    """Return the weights and states that the plan keeps equal on all workers, each with its words for a message.

    The tensors share the memory that holds the values now. A state is not named, since most states are the library's.
    """
    bodies, parameters = scheduled.manifest.bodies, scheduled.parameters
    weights = zip(parameters.parameters, parameters.local, scheduled.schedule.bodies, strict=True)
    values = [(f"parameter {p.name}", held) for p, held, body in weights if bodies[body].replication == "replicated"]
    states = [
        (f"the algorithm's state for {entry.parameter.name}", entry.unscaled())
        # The order of buckets may depend on the number of workers.
        for entry in sorted(entries(connection), key=lambda entry: (entry.buffer.name, entry.parameter.name))
        if entry.buffer.kind == "state" and entry.buffer.name in bodies[entry.bucket.body].replicated_states
    ]
    return values + states


def majority[T: Hashable](values: Sequence[T]) -> T:
    """Return the most frequent value. A tie goes to the value that comes first."""
    return Counter(values).most_common(1)[0][0]
