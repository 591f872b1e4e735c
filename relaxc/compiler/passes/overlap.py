"""Decide which exchange of a path starts bucket by bucket while the backward pass runs, and say why others don't.

Only the first exchange after the forward pass can start early, together with the kernels that compute its value. An
exchange of the backward stage uses the gradients as autograd makes them. An exchange of a later stage uses the
gradients as the training loop leaves them, so its early start is tentative: the runtime must be able to undo it
(relaxc/runtime/execution/backward_overlap.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from relaxc.compiler.ir.paths import FusedKernel, PathBody, expressions
from relaxc.compiler.passes.specialize import scalar_reads
from relaxc.kinds import Endpoint, OperandKind, OperationKind, Stage
from relaxc.manifest import WEIGHT, OperationPlan, PathPlan
from relaxc.protocol import scalar_expressions

BY_BUCKET = "overlaps with the backward pass, bucket by bucket"
WITH_NEXT_FORWARD = "with `--sample`, `--network` and `--workers` it overlaps with the next forward pass"


@dataclass(frozen=True)
class _FirstExchange:
    """The first exchange after the forward pass. `before` are the operations between that pass and its start."""

    stage: Stage
    number: int
    before: Sequence[OperationPlan]


def with_overlap(body: PathBody, path: PathPlan) -> PathPlan:
    """Return the path with its first exchange marked, if that exchange may start during the backward pass."""
    first = _first_exchange(body, path)
    if first is None or _obstacle(body, path, first.number):
        return path
    why = "the gradients of a bucket are ready"
    operations = tuple(
        replace(o, why=why, is_early=True) if (o.kind, o.number) == (OperationKind.START, first.number) else o
        for o in path.stage(first.stage)
    )
    return replace(path, stages=path.stages | {first.stage: operations})


def describe_overlap(body: PathBody, path: PathPlan, number: int, can_defer: bool) -> str:
    """Say with which computation transfer `number` overlaps on this path, or why it can't. Its name is left out.

    `can_defer` tells whether the plan can leave its deferred stage to the next forward pass.
    """
    transfer, obstacle = body.transfers[number], _obstacle(body, path, number)
    started, finished = (_stage_of(path, kind, number) for kind in (OperationKind.START, OperationKind.FINISH))
    if finished is None or transfer.asynchronous:
        return "overlaps with the iterations until its result is applied"
    if started == Stage.START and finished != Stage.START:
        return "overlaps with the forward and the backward pass"
    if obstacle:
        later = f"; {WITH_NEXT_FORWARD}" if can_defer and finished == Stage.DEFERRED else ""
        return f"can't overlap with the backward pass: {obstacle}{later}"
    factor = " (the first factor only, since the second is computed from it)" if transfer.exchange.matrix_rank else ""
    if started == Stage.BACKWARD:
        return f"{BY_BUCKET}{factor}"
    return f"{BY_BUCKET}{factor}, unless the loop clips or unscales the gradients: then it has to wait for the step"


def _stage_of(path: PathPlan, kind: OperationKind, number: int) -> Stage | None:
    """The stage that starts or finishes this iteration's run of a transfer."""
    wanted = (kind, number, False)
    return next(
        (s for s, in_stage in path.stages.items() for o in in_stage if (o.kind, o.number, o.delayed) == wanted), None
    )


def _first_exchange(body: PathBody, path: PathPlan) -> _FirstExchange | None:
    """Return the first exchange after the forward pass, or None if there is none.

    A kernel sends the message that it encodes. So this exchange precedes other exchanges that the kernel prepares.
    """
    before: list[OperationPlan] = []
    for stage in tuple(Stage)[1:]:
        for operation in path.stage(stage):
            if operation.kind == OperationKind.START:
                return _FirstExchange(stage, operation.number, before)
            before.append(operation)
            encodes = body.fused_kernels[operation.number].encodes if operation.kind == OperationKind.COMPUTE else None
            if encodes is not None and body.transfers[encodes].sends_from == Endpoint.MESSAGE:
                return _FirstExchange(stage, encodes, before)
    return None


def _obstacle(body: PathBody, path: PathPlan, number: int) -> str:
    """The reason why transfer `number` can't start during the backward pass, or "" if it can."""
    stage, first = _stage_of(path, OperationKind.START, number), _first_exchange(body, path)
    if stage == Stage.START:
        return "another exchange needs its result before the forward pass"
    if path.steps and stage in (Stage.POST_STEP, Stage.DEFERRED):
        return "it follows the optimizer's step"
    if body.gradient is not None:
        return "it follows the gradient exchange, which completes at the end of the backward pass"
    if first is None or first.number != number or any(o.kind == OperationKind.FINISH for o in first.before):
        return "it follows another exchange"
    kernels = [body.fused_kernels[operation.number] for operation in first.before]
    if any(store.target == WEIGHT for kernel in kernels for store in kernel.stores):
        return "it follows a change of the weights, which the backward pass still needs"
    if any(transfer.asynchronous for transfer in body.transfers):
        return "the program has an asynchronous exchange"
    return "" if stage == Stage.BACKWARD else _obstacle_to_tentative_start(body, path, number, kernels)


def _obstacle_to_tentative_start(body: PathBody, path: PathPlan, number: int, kernels: Sequence[FusedKernel]) -> str:
    transfer, names = body.transfers[number], _names_read(path, kernels)
    if path.stage(Stage.BACKWARD):
        return "it follows an assignment to `grad`, after which the loop may change the gradients"
    if names & body.settings.keys() or any(name.startswith(f"{OperandKind.OPTIMIZER}.") for name in names):
        return "it needs the learning rate or another value of the optimizer, which is known at the step"
    if str(WEIGHT) in names:
        return "it needs the weights as they are at the step"
    waits = "it waits for the step in case the loop clips the gradients, since"
    changes_state = any(not store.target.is_temporary for kernel in kernels for store in kernel.stores)
    if changes_state or (transfer.exchange.codec is not None and transfer.exchange.codec.states):
        return f"{waits} it changes a state"
    if transfer.after >= 0 or any(kernel.delayed_operands for kernel in kernels):
        return f"{waits} it involves a delayed value"
    if transfer.exchange.topology is not None:
        return f"{waits} repeating it would make all workers wait for each other"
    return ""


def _names_read(path: PathPlan, kernels: Sequence[FusedKernel]) -> set[str]:
    """The operands and host scalars that the kernels read, directly or through other host scalars."""
    names = {name for kernel in kernels for e in expressions(kernel) for name in scalar_reads(e)}
    for name, value in reversed(path.numbers):
        if name in names:
            names |= scalar_expressions.names(value)
    return names
