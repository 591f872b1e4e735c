"""What the predicates of a program say about its delayed and asynchronous exchanges."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from relaxc.manifest import PathPlan, ProgramPlan
from relaxc.schedule.control_flow import ASYNC


def arrivals_can_wait_for_step(program: ProgramPlan) -> bool:
    """Whether the predicates of asynchronous blocks may be evaluated as late as before the optimizer's step.

    They may if no other predicate and no operation before the step depends on them.
    """
    predicates = [c for c in program.control if c.kind != "set"]
    asynchronous = {n for n, predicate in enumerate(predicates) if predicate.delay == ASYNC}
    if not asynchronous or any(c.parent in asynchronous for c in program.control):
        return False
    operations: dict[Any, Any] = {}
    for path in program.paths:
        others = tuple(value for n, value in enumerate(path.predicate_values) if n not in asynchronous)
        before_step = [path.stages.get(stage, ()) for stage in ("start", "backward")]
        if operations.setdefault(others, before_step) != before_step:
            return False
    return True


def applying_predicates(program: ProgramPlan) -> dict[str, int]:
    """For each buffer that is read when an `after` block is applied, the predicate of that block.

    The predicate is true in all paths that read the buffer in this way. Buffers are named saved.N and buffer.N.
    """
    predicates = [c for c in program.control if c.kind != "set"]
    candidates: dict[str, set[int]] = {}
    for path in program.paths:
        applying = {n for n, true in enumerate(path.predicate_values) if true and predicates[n].kind == "apply"}
        for name in _delayed_reads(program, path):
            candidates[name] = candidates.get(name, applying) & applying
    return {
        name: min(numbers, key=lambda n: (_parent_block(predicates, n) != _block_of(program, name), n))
        for name, numbers in candidates.items()
        if numbers
    }


def _delayed_reads(program: ProgramPlan, path: PathPlan) -> Iterator[str]:
    for operations in path.stages.values():
        for operation in operations:
            if operation.kind == "compute":
                yield from program.fused_kernels[operation.number].delayed_operands
            elif operation.delayed:
                yield f"buffer.{operation.number}"


def _parent_block(predicates: Sequence[Any], predicate: int) -> int:
    parent = predicates[predicate].parent
    return int(predicates[parent].block) if parent >= 0 else 0


def _block_of(program: ProgramPlan, name: str) -> int:
    kind, _, number = name.partition(".")
    return program.transfers[int(number)].block if kind == "buffer" else -1
