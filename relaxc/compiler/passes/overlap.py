"""Decide which exchange of a path starts bucket by bucket while the backward pass runs, and say why others don't.

Only the first exchange of the backward stage can start early, together with the kernels that compute its value
(relaxc/runtime/execution/backward_overlap.py). That stage uses the gradients as autograd makes them, whereas a later
stage must use them as the training loop leaves them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from relaxc.compiler.ir.paths import PathBody
from relaxc.kinds import Endpoint, OperationKind, Stage
from relaxc.manifest import WEIGHT, OperationPlan, PathPlan

BY_BUCKET = "overlaps with the backward pass, bucket by bucket"
WITH_NEXT_FORWARD = "with `--overlap-forward` it overlaps with the next forward pass"


@dataclass(frozen=True)
class _FirstExchange:
    """The first exchange after the forward pass. `before` are the operations between that pass and its start."""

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
        for o in path.stage(Stage.BACKWARD)
    )
    return replace(path, stages=path.stages | {Stage.BACKWARD: operations})


def describe_overlap(body: PathBody, path: PathPlan, number: int, can_defer: bool) -> str:
    """Say with which computation transfer `number` overlaps on this path, or why it can't, without naming it.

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
    return f"{BY_BUCKET}{factor}"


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
                return _FirstExchange(operation.number, before)
            before.append(operation)
            encodes = body.fused_kernels[operation.number].encodes if operation.kind == OperationKind.COMPUTE else None
            if encodes is not None and body.transfers[encodes].sends_from == Endpoint.MESSAGE:
                return _FirstExchange(encodes, before)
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
    return "" if stage == Stage.BACKWARD else "it waits for the step, since the loop may clip the gradients"
