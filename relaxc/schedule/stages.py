"""The order in which the operations of a stage run and its exchanges start.

The runtime (runtime/execution/executor.py) and the prediction (planner/predict/programs.py) both walk through a stage
with `segments`, so a prediction starts the same exchanges in the same order as a run.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

from relaxc.kinds import Endpoint, OperationKind, Stage
from relaxc.manifest import OperationPlan, PathPlan, ProgramPlan


class LockstepParameters(Protocol):
    """Parameters that take the same path in every iteration."""

    @property
    def program(self) -> ProgramPlan: ...

    @property
    def path(self) -> PathPlan: ...

    def stage(self, name: Stage) -> Sequence[OperationPlan]:
        """The operations of a stage on the path of this iteration."""


G = TypeVar("G", bound=LockstepParameters)


@dataclass(frozen=True)
class Segment(Generic[G]):
    """Operations of one group. The last one starts exchange `transfer`, unless that is None."""

    group: G
    operations: Sequence[OperationPlan]
    transfer: int | None


def segments(
    groups: Sequence[G], stage: Stage, exchange_key: Callable[[G, int], Hashable], started: Collection[G] = ()
) -> Iterator[list[Segment[G]]]:
    """Yield the segments of a stage. Segments that start the same exchange are yielded as one list.

    `exchange_key(group, transfer)` is equal for transfers of several groups that are sent as one exchange. The groups
    in `started` have run their first segment during the backward pass.

    All groups advance to the next exchange that they start before any group goes further. Control flow is the same on
    all workers, so they all start the same exchanges in the same order.
    """
    remaining = [
        (group, _after_segment(group, group.stage(stage)) if group in started else group.stage(stage))
        for group in groups
    ]
    while remaining := [(group, operations) for group, operations in remaining if operations]:
        yield from _by_exchange([_next_segment(*pair) for pair in remaining], exchange_key)
        remaining = [(group, _after_segment(group, operations)) for group, operations in remaining]


def early_segments(groups: Sequence[G], exchange_key: Callable[[G, int], Hashable]) -> list[list[Segment[G]]]:
    """Return the segments that may run during the backward pass, in lists like `segments`."""
    early = [_next_segment(group, group.stage(group.path.overlap)) for group in groups if group.path.overlap]
    return _by_exchange(early, exchange_key)


def _by_exchange(starting: Sequence[Segment[G]], key_of: Callable[[G, int], Hashable]) -> list[list[Segment[G]]]:
    by_exchange: dict[Hashable, list[Segment[G]]] = {}
    for segment in starting:
        key = None if segment.transfer is None else (key_of(segment.group, segment.transfer),)
        by_exchange.setdefault(key, []).append(segment)
    return list(by_exchange.values())


def _after_segment(group: G, operations: Sequence[OperationPlan]) -> Sequence[OperationPlan]:
    return operations[len(_next_segment(group, operations).operations) :]


def _next_segment(group: G, operations: Sequence[OperationPlan]) -> Segment[G]:
    for end, operation in enumerate(operations, 1):
        transfer = _started_transfer(group.program, operation)
        if transfer is not None:
            return Segment(group, operations[:end], transfer)
    return Segment(group, operations, None)


def _started_transfer(program: ProgramPlan, operation: OperationPlan) -> int | None:
    """An encoded message is sent by the fused kernel that encodes it, an exchange buffer by its `start` operation."""
    if operation.kind == OperationKind.COMPUTE:
        return program.fused_kernels[operation.number].encodes
    sends_buffer = (
        operation.kind == OperationKind.START and program.transfers[operation.number].sends_from == Endpoint.BUFFER
    )
    return operation.number if sends_buffer else None
