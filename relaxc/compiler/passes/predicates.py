"""Decide which blocks of a body can run in the same iteration.

The host evaluates one predicate for each `every`, `phase` and `after` before an iteration. This pass computes the
program of these predicates (`control_of`), and all combinations of values that they can have together
(`reachable_combinations`). Each combination becomes one path. For example,

    every 2 { ... every 3 { ... } }

has two predicates and three combinations: (False, False), (True, False), (True, True).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from relaxc.compiler.ir.program import ASYNC, Assign, Let
from relaxc.compiler.ir.scalars import plain
from relaxc.compiler.passes.normalize import NormalForm, spec_error
from relaxc.compiler.passes.steps import BlockStep, Item, all_items
from relaxc.compiler.syntax.diagnostics import Label
from relaxc.compiler.syntax.source import Span
from relaxc.kinds import ControlKind, Shape
from relaxc.manifest import ControlPlan
from relaxc.protocol.scalar_expressions import names

MAX_PATHS = 64


def control_of(normal: NormalForm, span: Span | None) -> tuple[ControlPlan, ...]:
    """Return the predicates of a body in text order, between them the host scalars that they read.

    Raises SpecError (RX0342) where a predicate depends on a scalar that an `after` took from an earlier iteration.
    """
    steps = _scalar_steps(normal, normal.items, -1)
    needed: set[str] = set()
    pending = {n for step in steps if step.kind == ControlKind.EVERY for n in names(step.value)}
    while pending:
        name = pending.pop()
        needed.add(name)
        pending |= {n for s in steps if s.name == name for n in names(s.value)} - needed
    captured = {n for item in all_items(normal.items) if isinstance(item, BlockStep) for n in item.captured.numbers}
    if unavailable := sorted(captured & needed):
        raise spec_error("RX0342", f"whether a block runs depends on `{unavailable[0]}` of an earlier iteration", span)
    return tuple(s for s in steps if s.kind != ControlKind.SET or s.name in needed)


def _scalar_steps(normal: NormalForm, items: tuple[Item, ...], predicate: int) -> list[ControlPlan]:
    """All predicates and all updates of host scalars, in text order."""
    steps: list[ControlPlan] = []
    for item in items:
        match item:
            case Let(name=name, value=value) | Assign(name=name, value=value):
                if normal.shapes[name] == Shape.HOST_SCALAR:
                    steps.append(ControlPlan(ControlKind.SET, predicate, value=plain(value), name=name))
            case BlockStep(predicate=number, body=body):
                steps.append(normal.predicates[number])
                if normal.predicates[number].delay == ASYNC:
                    steps.append(normal.predicates[number + 1])
                steps += _scalar_steps(normal, body, number)
    return steps


def reachable_combinations(predicates: list[ControlPlan], places: Sequence[Span]) -> list[tuple[bool, ...]]:
    """Return the combinations of values that the predicates can have in one iteration.

    Raises SpecError (RX0340), shown at `places`, where there are more than MAX_PATHS.
    """
    if (count := _count(predicates, -1)) > MAX_PATHS:
        message = f"too many combinations of every, phase and after: {count}; at most {MAX_PATHS}"
        also = [Label(use, "run here") for use in places[1:]]
        span = places[0] if places else None
        raise spec_error("RX0340", message, span, "nest blocks, or give them one period", also)
    combinations: list[_Partial] = [((), {})]
    for predicate in predicates:
        combinations = [longer for partial in combinations for longer in _extended(predicate, predicates, *partial)]
    return [values for values, _ in combinations]


_Partial = tuple[tuple[bool, ...], dict[int, int]]
"""Values of the first predicates; and, for each block with `phase` blocks, the run number that these values assume. All
`phase` blocks of a block depend on the same run number."""


def _extended(
    predicate: ControlPlan, predicates: list[ControlPlan], values: tuple[bool, ...], runs: dict[int, int]
) -> list[_Partial]:
    """The combinations that begin with `values` and continue with a value of `predicate`."""
    if predicate.kind != ControlKind.APPLY and predicate.parent >= 0 and not values[predicate.parent]:
        return [((*values, False), runs)]
    if predicate.kind == ControlKind.START and values[-1]:
        # The predicate before it says that the previous exchange of this block is applied now. The next one starts in
        # a later iteration.
        return [((*values, False), runs)]
    if predicate.kind != ControlKind.PHASE:
        return [((*values, value), runs) for value in _possible_values(predicate)]
    parent = predicate.parent
    candidates = [runs[parent]] if parent in runs else _distinct_runs(predicates, parent)
    return [((*values, _is_active(predicate, run)), {**runs, parent: run}) for run in candidates]


def _possible_values(predicate: ControlPlan) -> tuple[bool, ...]:
    always = predicate.kind == ControlKind.EVERY and isinstance(predicate.value, float) and predicate.value <= 1
    return (True,) if always else (True, False)


def _is_active(phase_block: ControlPlan, run: int) -> bool:
    return phase_block.first <= run and (phase_block.end is None or run < phase_block.end)


def _distinct_runs(predicates: list[ControlPlan], parent: int) -> list[int]:
    """One run number of the block `parent` for each set of `phase` blocks that are active together."""
    phase_blocks = [p for p in predicates if p.kind == ControlKind.PHASE and p.parent == parent]
    borders = {0} | {p.first for p in phase_blocks} | {p.end for p in phase_blocks if p.end is not None}
    distinct: dict[tuple[bool, ...], int] = {}
    for run in sorted(borders):
        distinct.setdefault(tuple(_is_active(p, run) for p in phase_blocks), run)
    return list(distinct.values())


# The number of combinations is computed without listing them, since there can be very many.


def _count(predicates: list[ControlPlan], parent: int) -> int:
    """The number of combinations inside of a block that runs."""
    children = [n for n, p in enumerate(predicates) if p.parent == parent]
    count = prod(
        _count(predicates, n) + (_count_skipped(predicates, n) if len(_possible_values(predicates[n])) == 2 else 0)
        for n in children
        if predicates[n].kind not in (ControlKind.PHASE, ControlKind.START)
    )
    phase_blocks = [n for n in children if predicates[n].kind == ControlKind.PHASE]
    if not phase_blocks:
        return count
    return count * sum(
        prod(
            _count(predicates, n) if _is_active(predicates[n], run) else _count_idle(predicates, n)
            for n in phase_blocks
        )
        for run in _distinct_runs(predicates, parent)
    )


def _count_skipped(predicates: list[ControlPlan], number: int) -> int:
    """The number of combinations where block `number` does not run. An `after async` may then start an exchange or
    not."""
    return _count_idle(predicates, number) * (2 if predicates[number].delay == ASYNC else 1)


def _count_idle(predicates: list[ControlPlan], parent: int) -> int:
    """The number of combinations inside of a block that does not run. Only its `after` blocks can run, with values of
    earlier iterations."""
    children = [n for n, p in enumerate(predicates) if p.parent == parent]
    return prod(
        _count_idle(predicates, n) + (_count(predicates, n) if predicates[n].kind == ControlKind.APPLY else 0)
        for n in children
    )
