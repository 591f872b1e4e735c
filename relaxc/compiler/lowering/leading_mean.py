"""Rewrite a body that replaces the gradient by its mean, so that it begins with `grad = mean(grad)`.

Only that statement is the gradient exchange (compiler/analysis/summary.py), which keeps the dtype of the parameter.
So all other ways to write the mean are rewritten:

    count += 1                      grad = mean(grad)
    let raw = grad          ->      count = count + 1
    let g = mean(raw)               step
    grad = 1 * g
    step
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypeGuard

from relaxc.compiler.ir.program import (
    Apply,
    Assign,
    Constant,
    Exchange,
    Expression,
    Let,
    PhaseBlock,
    Read,
    Statement,
    Step,
    assigns,
    expressions,
    flattened,
    is_mean_of_gradient,
    reads,
)
from relaxc.plan.enums import ExchangeKind
from relaxc.plan.scalar_expressions import evaluate

GRAD = Read("grad")
ONE_OVER_WORKERS = Apply("/", (Constant(1.0), Read("workers")))
"""A mean is the sum times this number. `sum(x) / workers` is rounded differently."""

Lets = Mapping[str, Expression]
"""The simplified value of each let."""


def with_leading_mean(statements: tuple[Statement, ...]) -> tuple[Statement, ...]:
    """Return the statements with the mean of the gradient first.

    They are returned unchanged unless the first assignment to `grad` assigns that mean in each iteration, and no other
    statement needs the worker's own gradient.
    """
    flat = tuple(inner for s in statements for inner in (s.body if _always_runs(s) else (s,)))
    position = next((n for n, s in enumerate(flat) if _updates(s) and not _keeps_gradient(s, flat[:n])), None)
    if position is None:
        return statements
    before = [s for s in flat[:position] if not _updates(s)]
    update = flat[position]
    after = flat[position + 1 :]
    lets = _simplified_lets(before)
    mean = _assigned_value(update, lets)
    if mean is None or not is_mean_of_gradient(mean):
        return statements
    names = [name for name, value in lets.items() if value == mean]
    others = _without_unused_lets([s for s in before if not (isinstance(s, Let) and s.name in names)], after)
    copies = [Let(name, GRAD, update.span) for name in names if name in _names_read((*others, *after))]
    if "grad" in _names_read(others):
        return statements
    # The loop may clip `.grad` after the last assignment to it. A let must keep the unclipped mean, so `grad = grad`
    # follows the lets, and marks where backward() returns.
    if copies and not any(assigns(s, "grad") for s in flattened(after)):
        return (Assign("grad", mean, update.span), *copies, Assign("grad", GRAD, update.span), *others, *after)
    return (Assign("grad", mean, update.span), *copies, *others, *after)


def simplified(e: Expression, lets: Lets) -> Expression:
    """Return `e` without copies, constant conditions and operations that change nothing. The bits stay the same."""
    match e:
        case Read(name=name) if name in lets:
            return lets[name]
        case Exchange(value=value):
            return replace(e, value=simplified(value, lets))
        case Apply(function=function, arguments=arguments):
            return _simplified_call(function, [simplified(a, lets) for a in arguments]) or e
    return e


def _simplified_call(function: str, arguments: Sequence[Expression]) -> Expression | None:
    """A simpler expression for a function of simplified arguments, or None if there is none."""
    constants = [a.value for a in arguments if isinstance(a, Constant)]
    if len(constants) == len(arguments):
        return Constant(evaluate((function, *constants), {}))
    match function, arguments:
        case "where", [Constant(value=condition), if_true, if_false]:
            return if_true if condition else if_false
        case ("*" | "/", [value, Constant(value=1.0)]) | ("*", [Constant(value=1.0), value]):
            return value
        case "-", [value, Constant(value=0.0)]:  # `x + 0` is not x for x = -0
            return value
        case "/", _ if tuple(arguments) == ONE_OVER_WORKERS.arguments:
            return ONE_OVER_WORKERS
        case "*", [Exchange() as total, _] | [_, Exchange() as total] if ONE_OVER_WORKERS in arguments:
            is_plain_sum = total.kind == ExchangeKind.SUM and total.codec is None
            return replace(total, kind=ExchangeKind.MEAN) if is_plain_sum else None
    return None


def _simplified_lets(statements: Sequence[Statement]) -> Lets:
    lets: dict[str, Expression] = {}
    for statement in statements:
        if isinstance(statement, Let):
            lets[statement.name] = simplified(statement.value, lets)
    return lets


def _assigned_value(statement: Statement, lets: Lets) -> Expression | None:
    """The value that a statement assigns to `grad`. None if it does anything else."""
    return simplified(statement.value, lets) if assigns(statement, "grad") else None


def _keeps_gradient(statement: Statement, earlier: Sequence[Statement]) -> bool:
    """Whether a statement assigns `grad` to itself, as `grad *= scale` does with a scale of 1."""
    return _assigned_value(statement, _simplified_lets(earlier)) == GRAD


def _always_runs(statement: Statement) -> TypeGuard[PhaseBlock]:
    """Whether this is a `phase` block that lasts for the whole training, and has no `phase` blocks of its own."""
    return (
        isinstance(statement, PhaseBlock)
        and (statement.first, statement.end) == (0, None)
        and not any(isinstance(inner, PhaseBlock) for inner in statement.body)
    )


def _updates(statement: Statement) -> bool:
    """Whether a statement may change the gradient or the weight."""
    return any(isinstance(s, Step) or assigns(s, "grad") or assigns(s, "weight") for s in flattened((statement,)))


def _names_read(statements: Sequence[Statement]) -> set[str]:
    return {name for e in expressions(tuple(statements)) for name in reads(e)}


def _without_unused_lets(statements: Sequence[Statement], later: Sequence[Statement]) -> list[Statement]:
    kept: list[Statement] = []
    needed = _names_read(later)
    for statement in reversed(statements):
        if not isinstance(statement, Let) or statement.name in needed:
            kept.append(statement)
            needed |= _names_read((statement,))
    return kept[::-1]
