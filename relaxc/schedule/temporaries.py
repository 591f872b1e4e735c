"""Finds out how long the temporaries of a program are needed. Temporaries are saved values and exchange buffers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from relaxc.kinds import OperandKind, OperationKind, Shape
from relaxc.manifest import Operand, OperationPlan, PathPlan, ProgramPlan, SavedValuePlan, TransferPlan
from relaxc.schedule.control_flow import ASYNC, DelayedEntry

Version = tuple[Operand, int]
"""A temporary, and one of its copies."""


def temporaries_of(program: ProgramPlan) -> dict[Operand, SavedValuePlan | TransferPlan]:
    """Return the plan of each temporary. A transfer is listed even if it has only messages and no exchange buffer."""
    saved = {Operand.saved(number): plan for number, plan in enumerate(program.saved_values)}
    return {**saved, **{Operand.buffer(number): plan for number, plan in enumerate(program.transfers)}}


def outlives_iteration(program: ProgramPlan, operand: Operand) -> bool:
    """Return whether a checkpoint must hold a temporary, because a later iteration reads it.

    The temporaries of asynchronous exchanges don't count, since a checkpoint completes these exchanges first.
    """
    plan = temporaries_of(program)[operand]
    if isinstance(plan, TransferPlan) and plan.is_gradient_exchange:
        return plan.delay > 0
    return plan.after >= 0 and not any(c.block == plan.after and c.delay == ASYNC for c in program.control)


def versions_in_flight(
    program: ProgramPlan, queues: Mapping[int, Sequence[DelayedEntry]], async_blocks: Iterable[int] = ()
) -> set[Version]:
    """Return the temporaries that `after` blocks have yet to read.

    `queues` has the waiting rounds of each delayed block. `async_blocks` are the asynchronous blocks that are busy.
    """
    rounds = {block: [entry.rounds[block] for entry in queue] for block, queue in queues.items()}
    rounds |= {block: [0] for block in async_blocks}
    plans = temporaries_of(program).items()
    return {(operand, round % plan.copies) for operand, plan in plans for round in rounds.get(plan.after, ())}


def saved_tensors(
    program: ProgramPlan, path: PathPlan, only_in: Sequence[OperationPlan] | None = None
) -> list[Operand]:
    """Return the tensors that a path saves for later kernels of the same iteration.

    With `only_in`, return only the tensors that no operations outside of `only_in` use. A part of a stage runs bucket
    by bucket, so only one bucket at a time needs memory for the tensors that only this part uses.
    """
    in_path = _uses(program, (operation for stage in path.stages.values() for operation in stage))
    counted = in_path if only_in is None else _uses(program, only_in)
    plans = {o: program.saved_values[o.number] for o, count in counted.items() if count == in_path[o]}
    return [operand for operand, plan in plans.items() if plan.after < 0 and plan.shape == Shape.TENSOR]


def _uses(program: ProgramPlan, operations: Iterable[OperationPlan]) -> Counter[Operand]:
    """Count how many of the operations use each saved value."""
    kernels = (program.fused_kernels[o.number].kernels[0] for o in operations if o.kind == OperationKind.COMPUTE)
    return Counter(operand for kernel in kernels for operand in kernel.operands if operand.kind == OperandKind.SAVED)
