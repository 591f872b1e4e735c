"""Paths of a program as data of the manifest."""

from __future__ import annotations

from collections.abc import Iterator

from relaxc.compiler.codegen.exchange_kernels import Kernels, buffer_exchange
from relaxc.compiler.codegen.kernel_ir import real_of
from relaxc.compiler.codegen.program_kernels import build_fused_kernel
from relaxc.compiler.codegen.scalars import plain
from relaxc.compiler.ir.paths import (
    STORED,
    FusedKernel,
    Operation,
    Path,
    PathBody,
    Predicate,
    ScalarUpdate,
    Transfer,
    expressions,
)
from relaxc.compiler.ir.program import EXACT, Apply, Expression, Optimizer, Read, State, subexpressions
from relaxc.manifest import (
    ControlPlan,
    FusedKernelPlan,
    OperationPlan,
    PathPlan,
    ProgramPlan,
    SavedValuePlan,
    StatePlan,
    TransferPlan,
)
from relaxc.protocol.topology.topology import to_plain

WEIGHT = "weight"
FUSED = "fused"


def program_plan(body: PathBody, kernels: Kernels) -> ProgramPlan:
    """Return the manifest's entry for the paths of `body`, and add its kernels to `kernels`."""
    computed = {store.target for n in body.start for store in body.fused_kernels[n].stores}
    return ProgramPlan(
        states=tuple(_state(state, computed) for state in body.states),
        control=control_plan(body),
        transfers=tuple(_transfer(transfer, kernels) for transfer in body.transfers),
        saved_values=tuple(SavedValuePlan(saved.shape, saved.copies) for saved in body.saved_values),
        fused_kernels=tuple(_fused_kernel(body, number, kernels) for number in range(len(body.fused_kernels))),
        start=body.start,
        paths=tuple(_path(path) for path in body.paths),
        settings=tuple(sorted({o.name for o in _optimizer_reads(body) if not o.tensor})),
        self_weights=tuple((to_plain(topology), block) for topology, block in body.self_weights),
        async_applies=tuple(_path(path) for path in body.async_applies),
    )


def control_plan(body: PathBody) -> tuple[ControlPlan, ...]:
    """The predicates of `body`, and the host scalars that they read, as data of the manifest."""
    return tuple(_control(entry) for entry in body.control)


def _state(state: State, computed: set[str]) -> StatePlan:
    """`computed` are the states that a kernel initializes."""
    return StatePlan(state.name, state.shape, None if state.name in computed else plain(state.initial))


def _control(entry: Predicate | ScalarUpdate) -> ControlPlan:
    if isinstance(entry, ScalarUpdate):
        return ControlPlan("set", entry.predicate, value=plain(entry.value), name=entry.name)
    period = None if entry.period is None else plain(entry.period)
    return ControlPlan(
        entry.kind, entry.parent, entry.block, entry.how, period, entry.first, entry.end, entry.delay,
        max_staleness=entry.max_staleness,
    )  # fmt: skip


def _transfer(transfer: Transfer, kernels: Kernels) -> TransferPlan:
    exchange = buffer_exchange(transfer, kernels)
    return TransferPlan(
        exchange, transfer.sends_from, transfer.receives_into, transfer.block, transfer.copies, transfer.shape,
        transfer.asynchronous,
    )  # fmt: skip


def _path(path: Path) -> PathPlan:
    return PathPlan(
        predicate_values=path.predicate_values,
        numbers=tuple((name, plain(value)) for name, value in path.numbers),
        states=path.states,
        stages={
            name: tuple(OperationPlan(o.kind, o.number, o.delayed, o.reason) for o in operations)
            for name, operations in path.stages
        },
        steps=path.steps,
        captures=tuple((block, name, plain(value)) for block, name, value in path.captures),
    )


def _optimizer_reads(body: PathBody) -> Iterator[Optimizer]:
    """The settings and tensors of the user's optimizer that the program reads."""
    for e in _expressions(body):
        yield from (part for part in subexpressions(e) if isinstance(part, Optimizer))


def _expressions(body: PathBody) -> Iterator[Expression]:
    yield from (state.initial for state in body.states)
    for entry in body.control:
        value = entry.value if isinstance(entry, ScalarUpdate) else entry.period
        if value is not None:
            yield value
    for path in (*body.paths, *body.async_applies):
        yield from (value for _, value in path.numbers)
        yield from (value for _, _, value in path.captures)
    for kernel in body.fused_kernels:
        yield from expressions(kernel)


# --- fused kernels


def _fused_kernel(body: PathBody, number: int, kernels: Kernels) -> FusedKernelPlan:
    fused = body.fused_kernels[number]
    code = build_fused_kernel("", body, fused, "f32")
    by_type = {"f32": code.kernel}
    plans = []
    for dtype in kernels.dtypes:
        type = dtype if code.depends_on_dtype or _rounds(fused) else real_of(dtype)
        if type not in by_type:
            by_type[type] = build_fused_kernel("", body, fused, type).kernel
        plans.append(kernels.plan(FUSED, dtype, by_type[type]))
    return FusedKernelPlan(
        kernels=tuple(plans), numbers=code.numbers, writes=tuple(dict.fromkeys(s.target for s in fused.stores)),
        encodes=fused.encodes, decodes=fused.decodes, delayed_operands=fused.delayed_operands, label=label(fused),
        sends_weight_in_place=sends_weight_in_place(body, number),
    )  # fmt: skip


def _rounds(kernel: FusedKernel) -> bool:
    """Whether an intermediate value is rounded to the parameter's dtype."""
    return any(
        isinstance(e, Apply) and e.function == STORED for value in expressions(kernel) for e in subexpressions(value)
    )


def label(kernel: FusedKernel) -> str:
    """The name of a kernel in a profile."""
    if kernel.encodes is not None:
        return "encode"
    if kernel.decodes is not None:
        return "decode"
    return "measure" if kernel.computes_norm else "update"


# --- zero-copy send
#
# An exact message of f32 weights is a copy of the weights, so the memory of the weights itself can be sent. Nothing may
# write it before the message has left. This holds for exchanges that start after the optimizer's step: only fused
# kernels write weights from there on, which the paths show. (The user's loop may not change weights between the step
# and the deferred stage; runtime/loop/iteration.py raises an error if it does.)


def sends_weight_in_place(body: PathBody, number: int) -> bool:
    """Whether the weights' memory can serve as the message of fused kernel `number`, for parameters in the arithmetic
    type."""
    return _only_sends_weight(body, body.fused_kernels[number]) and all(
        _decodes_before_write(
            body, [operation for stage in ("post_step", "deferred") for operation in path.stage(stage)], number
        )
        for path in body.paths
        if any(o.kind == "compute" and o.number == number for _, stage in path.stages for o in stage)
    )


def _only_sends_weight(body: PathBody, kernel: FusedKernel) -> bool:
    if kernel.encodes is None or kernel.value != Read(WEIGHT) or kernel.stores:
        return False
    transfer = body.transfers[kernel.encodes]
    is_exact = transfer.exchange.codec == EXACT and transfer.exchange.feedback == "none"
    uses_messages = (transfer.sends_from, transfer.receives_into) == ("message", "message")
    return is_exact and uses_messages and not transfer.asynchronous


def _decodes_before_write(body: PathBody, operations: list[Operation], number: int) -> bool:
    """Whether kernel `number` is among `operations`, and no later kernel writes the weights before the one that decodes
    the messages of this exchange."""
    computed = [o.number for o in operations if o.kind == "compute"]
    if number not in computed:
        return False
    for later in computed[computed.index(number) + 1 :]:
        if body.fused_kernels[later].decodes == body.fused_kernels[number].encodes:
            return True
        if any(store.target == WEIGHT for store in body.fused_kernels[later].stores):
            return False
    return False
