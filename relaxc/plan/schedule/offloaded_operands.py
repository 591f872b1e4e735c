"""Lists the operands that a worker with offload copies between the device and the CPU.

The runtime (worker/exchange/offload.py), the check of CPU memory and the predictions use these lists.
"""

from collections.abc import Iterable

from relaxc.plan.enums import OperandKind, OperationKind, Stage
from relaxc.plan.manifest import (
    GRAD,
    Operand,
    OperationPlan,
    ProgramPlan,
)
from relaxc.plan.schedule.control_flow import LockstepParameters, early_operations
from relaxc.plan.schedule.liveness import kernels_run_by
from relaxc.plan.schedule.plan_schedule import ScheduledBucket

ON_DEVICE = (OperandKind.WEIGHT, OperandKind.GRAD, OperandKind.OPTIMIZER)
"""The kinds of operands that belong to the user's model or optimizer."""


def kernel_operands(program: ProgramPlan, fused_kernels: Iterable[int]) -> list[Operand]:
    """Return the operands on the device that the fused kernels with these indices use."""
    kernels = (program.fused_kernels[index].kernels[0] for index in fused_kernels)
    return list(dict.fromkeys(o for kernel in kernels for o in kernel.operands if o.kind in ON_DEVICE))


def bucket_operands(bucket: ScheduledBucket) -> list[Operand]:
    """Return the operands of a bucket that need a copy in CPU memory."""
    if bucket.holds_gradients:
        return [GRAD]
    return kernel_operands(bucket.program, range(len(bucket.program.fused_kernels)))


def early_operands(group: LockstepParameters) -> list[Operand]:
    """Return the operands that are fetched during the backward pass, for the exchange that starts there."""
    return _operands(group.program, early_operations(group))


def stage_operands(group: LockstepParameters, stage: Stage, has_started: bool = False) -> list[Operand]:
    """Return the operands that are fetched when a stage begins.

    `has_started` says that the first part of the stage has run during the backward pass, and has fetched its operands.
    """
    fetched = early_operands(group) if has_started else []
    return [operand for operand in _operands(group.program, group.stage(stage)) if operand not in fetched]


def stored_operands(program: ProgramPlan, operations: Iterable[OperationPlan]) -> set[Operand]:
    """Return the operands that are copied to the device after these operations of a bucket."""
    return {
        operand
        for kernel in kernels_run_by(program, operations)
        for operand in kernel.writes
        if operand.kind in ON_DEVICE
    }


def _operands(program: ProgramPlan, operations: Iterable[OperationPlan]) -> list[Operand]:
    return kernel_operands(program, (o.number for o in operations if o.kind == OperationKind.COMPUTE))
