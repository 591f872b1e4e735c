"""Finds when each *temporary* of a program, a saved value or an exchange buffer, is needed.

The executor allocates and releases the temporaries by this analysis, and memory_use.py counts their bytes by it.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from relaxc.plan.enums import OperandKind, OperationKind, Shape
from relaxc.plan.manifest import (
    FusedKernelPlan,
    Operand,
    OperationPlan,
    PathPlan,
    ProgramPlan,
    SavedValuePlan,
    TransferPlan,
)
from relaxc.plan.schedule.control_flow import DelayedEntry

Version = tuple[Operand, int]
"""A temporary, and one of its copies."""


def temporaries_of(program: ProgramPlan) -> dict[Operand, SavedValuePlan | TransferPlan]:
    """Return the plan of each temporary. A transfer is listed even if it has only messages and no exchange buffer."""
    saved = {Operand.saved(index): plan for index, plan in enumerate(program.saved_values)}
    return {**saved, **{Operand.buffer(index): plan for index, plan in enumerate(program.transfers)}}


def outlives_iteration(program: ProgramPlan, operand: Operand) -> bool:
    """Return whether a checkpoint must hold a temporary, because a later iteration reads it.

    The temporaries of asynchronous exchanges don't count, since a checkpoint completes these exchanges first.
    """
    plan = temporaries_of(program)[operand]
    return plan.after >= 0 and not any(c.block == plan.after and c.asynchronous for c in program.control)


def is_awaited_later(program: ProgramPlan, operand: Operand) -> bool:
    """Return whether a delayed block waits for a temporary. It doesn't wait for a result that is also read at once."""
    operations = (operation for path in program.paths for stage in path.stages.values() for operation in stage)
    return any(operation.delayed and Operand.buffer(operation.number) == operand for operation in operations)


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


class SavedTensors(NamedTuple):
    """The tensors that a path saves for later kernels of the same iteration, at one of its operations."""

    before: frozenset[Operand]
    """The tensors whose values are needed when the operation begins."""
    after: frozenset[Operand]
    """The tensors whose values a later operation reads."""


def saved_tensors(program: ProgramPlan, path: PathPlan, operations: Sequence[OperationPlan]) -> list[SavedTensors]:
    """Return the saved tensors at each of `operations`, which follow one another in the path."""
    in_path = [operation for stage in path.stages.values() for operation in stage]
    at_operations: list[SavedTensors] = []
    needed: frozenset[Operand] = frozenset()
    for operation in reversed(in_path):
        after = needed
        for kernel in kernels_run_by(program, [operation]):
            needed = needed.union(_saved_operands(program, kernel)).difference(kernel.writes)
        at_operations.insert(0, SavedTensors(needed, after))
    count = len(operations)
    first = next(n for n in range(len(in_path) + 1) if in_path[n : n + count] == list(operations))
    return at_operations[first : first + count]


def kernels_run_by(program: ProgramPlan, operations: Iterable[OperationPlan]) -> list[FusedKernelPlan]:
    return [program.fused_kernels[o.number] for o in operations if o.kind == OperationKind.COMPUTE]


def _saved_operands(program: ProgramPlan, kernel: FusedKernelPlan) -> list[Operand]:
    plans = {o: program.saved_values[o.number] for o in kernel.kernels[0].operands if o.kind == OperandKind.SAVED}
    return [operand for operand, plan in plans.items() if plan.after < 0 and plan.shape == Shape.TENSOR]
