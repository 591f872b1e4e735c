"""Prints the paths of a body for `relaxc explain --ir`. docs/reference/ir.md describes the notation."""

import sys
from collections.abc import Iterator
from dataclasses import replace

from relaxc.compiler.ir.paths import ARRIVED, CODED, FINITE, OWN_CODED, FusedKernel, PathBody
from relaxc.compiler.ir.printer import print_expression, print_statement
from relaxc.compiler.ir.program import (
    After,
    Apply,
    Body,
    Constant,
    Every,
    Expression,
    PhaseBlock,
    Read,
    flattened,
    map_children,
    reads,
)
from relaxc.plan.enums import ControlKind, Endpoint, ExchangeKind, OperationKind, Stage
from relaxc.plan.manifest import Number, OperationPlan, PathPlan, predicates_of


def print_paths(body: Body, paths: PathBody) -> Iterator[str]:
    """Yield the lines of each path, with its stages, fused kernels and exchanges."""
    yield from (f"codec.{n} = {t.exchange.codec.text}" for n, t in enumerate(paths.transfers) if t.exchange.codec)
    for number in paths.start:
        yield from _operation(paths, "attach", OperationPlan(OperationKind.COMPUTE, number))
    for path in paths.paths or [PathPlan((), (), (), {}, steps=True)]:
        yield f"\npath {_condition(body, paths, path)}:"
        yield from _path(paths, path)
    for path in paths.async_applies:
        yield f"\npath between iterations, {_condition(body, paths, path)}:"
        yield from _path(replace(paths, gradient=None), path)


def _condition(body: Body, paths: PathBody, path: PathPlan) -> str:
    """Name the blocks that run in a path. Blocks with the same header also get their numbers."""
    blocks = (s for s in flattened(body.statements) if isinstance(s, Every | PhaseBlock | After))
    headers = {s.block: print_statement(s).partition(" {")[0] for s in blocks}
    names = {n: f"`{text}`" + f" (block {n})" * ([*headers.values()].count(text) > 1) for n, text in headers.items()}
    running = [p for p, runs in zip(predicates_of(paths.control), path.predicate_values, strict=True) if runs]
    parts = [f"{names[p.block]} {'starts its exchange' if p.kind == ControlKind.START else 'runs'}" for p in running]
    return f"if {' and '.join(parts) or 'no block runs'}" if path.predicate_values else "of every iteration"


def _path(paths: PathBody, path: PathPlan) -> Iterator[str]:
    yield from (_scalar(name, value) for name, value in path.numbers)
    for stage in Stage:
        if stage == Stage.BACKWARD and paths.gradient is not None:
            yield _row(str(stage), "exchange", f"grad = {print_expression(paths.gradient)}")
        if stage == Stage.POST_STEP and path.steps:
            yield _row("step", "optimizer", "")
        for operation in path.stage(stage):
            yield from _operation(paths, str(stage), operation)
    yield from (_scalar(name, value) for _block, name, value in path.captures)
    yield from (_scalar(name, value) for name, value in path.states)


def _operation(paths: PathBody, stage: str, operation: OperationPlan) -> list[str]:
    number = operation.number
    if operation.kind == OperationKind.COMPUTE:
        kernel = paths.fused_kernels[number]
        first, *others = _kernel(kernel)
        label = f"kernel {number}" if kernel.matrix is None else "torch"
        return [_row(stage, label, first), *(_row("", "", line) for line in others)]
    transfer = paths.transfers[number]
    result = f"{'buffer' if transfer.receives_into == Endpoint.BUFFER else 'received'}.{number}"
    if operation.kind == OperationKind.FINISH:
        return [_row(stage, "wait", f"delayed({result})" if operation.delayed else result)]
    exchange = replace(transfer.exchange, value=Read(f"{transfer.sends_from}.{number}"))
    if exchange.codec is not None:
        exchange = replace(exchange, codec=replace(exchange.codec, text=f"codec.{number}"))
    elif exchange.kind == ExchangeKind.MEAN:  # An all-reduce only adds, and a later kernel divides.
        exchange = replace(exchange, kind=ExchangeKind.SUM)
    return [_row(stage, "send", f"{result} = {print_expression(exchange)}")]


def _kernel(kernel: FusedKernel) -> list[str]:
    near = "" if kernel.near is None else f", near = {print_expression(kernel.near)}"
    names = {str(operand): f"delayed({operand})" for operand in kernel.delayed_operands} | {
        str(CODED): f"decode(message.{kernel.encodes})",
        str(OWN_CODED): f"decode(message.{kernel.decodes})",
        str(ARRIVED): f"decode(received.{kernel.decodes}{near})",
    }

    def renamed(e: Expression) -> Expression:
        return Read(names.get(e.name, e.name)) if isinstance(e, Read) else map_children(e, renamed)

    lines = [f"let {let.name} = {print_expression(renamed(let.value))}" for let in kernel.lets]
    if kernel.value is not None:
        ready = max((n for n, let in enumerate(kernel.lets, 1) if let.name in reads(kernel.value)), default=0)
        value = print_expression(renamed(kernel.value))
        lines.insert(ready, f"message.{kernel.encodes} = encode({value}, codec.{kernel.encodes})")
    return lines + [f"{store.target} = {print_expression(renamed(store.value))}" for store in kernel.stores]


def _scalar(name: str, value: Number) -> str:
    return _row("", "scalar", f"{name} = {print_expression(_to_expression(value))}")


def _to_expression(scalar: Number) -> Expression:
    """Convert a CPU scalar of the manifest into an expression. A state's guard becomes `finite`, as in a kernel."""
    match scalar:
        case ("where", ("<=", ("abs", tested), sys.float_info.max), new, old) if tested == new:
            return _to_expression((FINITE, new, old))
        case (function, *arguments):
            return Apply(function, tuple(map(_to_expression, arguments)))
    return Read(scalar) if isinstance(scalar, str) else Constant(scalar)


def _row(stage: str, label: str, code: str) -> str:
    return f"  {stage:<12} {label:<9} {code}".rstrip()
