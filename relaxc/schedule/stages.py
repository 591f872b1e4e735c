"""The order in which the operations of a stage run and its exchanges start.

The runtime (runtime/execution/executor.py) and the prediction (planner/predict/programs.py) both walk through a stage
with `segments`, so a prediction starts the same exchanges in the same order as a run.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

from relaxc.kinds import Endpoint, OperationKind, Stage
from relaxc.manifest import OperationPlan, ProgramPlan


class LockstepParameters(Protocol):
    """Parameters that take the same path in every iteration."""

    @property
    def program(self) -> ProgramPlan: ...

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
    groups: Sequence[G], stage: Stage, exchange_key: Callable[[G, int], Hashable]
) -> Iterator[list[Segment[G]]]:
    """Yield the segments of a stage. Segments that start the same exchange are yielded as one list.

    `exchange_key(group, transfer)` is equal for transfers of several groups that are sent as one exchange.

    All groups advance to the next exchange that they start before any group goes further. Control flow is the same on
    all workers, so they all start the same exchanges in the same order.
    """
    remaining = [(group, operations) for group in groups if (operations := group.stage(stage))]
    while remaining:
        by_exchange: dict[Hashable, list[Segment[G]]] = {}
        rest = []
        for group, operations in remaining:
            segment = _next_segment(group, operations)
            key = None if segment.transfer is None else (exchange_key(group, segment.transfer),)
            by_exchange.setdefault(key, []).append(segment)
            if left := operations[len(segment.operations) :]:
                rest.append((group, left))
        yield from by_exchange.values()
        remaining = rest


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
