"""Check the periods of blocks, and the order of gradients, `step` and weights.

Workers decide before an iteration which blocks run in it. So a period must be equal on all of them, and may only
depend on values that are known by then.

The last assignment to `grad` ends the part of a body that runs before `backward()` returns. Weights can't change in
this part, and the settings of the optimizer are not known there yet.
"""

from __future__ import annotations

from relaxc.compiler.analysis.typed_body import TypedBody, span_of, values
from relaxc.compiler.ir.program import Apply, Assign, Constant, Every, Optimizer, Read, Statement, Step, subexpressions
from relaxc.compiler.ir.replication import LOCAL, phase_blocks_of
from relaxc.compiler.ir.shapes import type_of
from relaxc.compiler.spec.expression_reader import CONDITIONS, report_condition, wrong_period
from relaxc.compiler.syntax.collector import Collector
from relaxc.compiler.syntax.diagnostics import Label
from relaxc.kinds import Shape


def check_periods(typed: TypedBody, report: Collector) -> None:
    for statement in typed.statements:
        if isinstance(statement, Every):
            _check_period(typed, statement, report)


def _check_period(typed: TypedBody, every: Every, report: Collector) -> None:
    value = type_of(every.period, typed.types)
    if value.shape is not Shape.HOST_SCALAR:
        report.error("RX0311", f"a period that depends on {_cause(typed, every, late=False)}", span_of(every),
                     "it is not known before the iteration",
                     "compute it from t, workers, constants and states that are numbers")  # fmt: skip
    elif typed.replication.periods.get(every.block) is LOCAL:
        report.error("RX0310", "a block that not all workers would run", span_of(every),
                     "the period differs between workers",
                     "compute it without rank, own() and results of a mix")  # fmt: skip
    elif value.known_at_step:
        report.error("RX0311", f"a period that depends on {_cause(typed, every, late=True)}", span_of(every),
                     "it is known in optimizer.step(), too late to decide which blocks run",
                     "compute it from t, workers, constants and states that depend on nothing else")  # fmt: skip
    else:
        _check_constant(typed, every, report)


def _check_constant(typed: TypedBody, every: Every, report: Collector) -> None:
    """Check the value of a period that is a let. Periods that are written in the `every` itself are checked earlier."""
    value = every.period
    while isinstance(value, Read) and value.name in typed.lets:
        value = typed.lets[value.name].value
    if value is every.period:
        return
    span = span_of(every.period)
    if isinstance(value, Apply) and value.function in CONDITIONS:
        report_condition(span.text, span, report)
    elif isinstance(value, Constant) and (reason := wrong_period(every.how, value.value)) is not None:
        report.error("RX0211", f"a period of {value.value:g} iterations", span, *reason)


def _cause(typed: TypedBody, every: Every, late: bool) -> str:
    """The part of the period that is known too late."""
    for e in subexpressions(every.period):
        value = type_of(e, typed.types)
        if late and isinstance(e, Optimizer):
            return f"`optimizer.{e.name}`"
        if isinstance(e, Read) and (value.known_at_step if late else value.shape is not Shape.HOST_SCALAR):
            return f"`{e.name}`"
    return "a norm"


def check_order(typed: TypedBody, report: Collector) -> None:
    if not any(isinstance(s, Step) or _assigns(s, "weight") for s in typed.statements):
        span, *uses = typed.body.locations or (span_of(typed.statements[0] if typed.statements else Step()),)
        report.error("RX0316", "weights never change", span, "there is neither `step` nor an assignment to weight",
                     "add `step`, which runs the user's optimizer",
                     [Label(use, "run here") for use in uses])  # fmt: skip
    for phase_block in phase_blocks_of(typed.body.statements):
        statements = typed.in_phase_block(phase_block)
        last = max((n for n, s in enumerate(statements) if _assigns(s, "grad")), default=None)
        if last is not None:
            _check_weights_after_gradient(statements[:last], statements[last], report)
            for statement in statements[: last + 1]:
                _check_settings_after_gradient(statement, statements[last], report)


def _assigns(statement: Statement, name: str) -> bool:
    return isinstance(statement, Assign) and statement.name == name


def _check_weights_after_gradient(before: list[Statement], gradient: Statement, report: Collector) -> None:
    first = next((s for s in before if isinstance(s, Step) or _assigns(s, "weight")), None)
    if first is not None:
        also = [Label(span_of(first), "weights change here")]
        report.error("RX0312", "the gradient is assigned after weights have changed", span_of(gradient),
                     "it has to be final when backward() returns", "assign `grad` first", also)  # fmt: skip


def _check_settings_after_gradient(statement: Statement, gradient: Statement, report: Collector) -> None:
    for value in values(statement):
        for e in subexpressions(value):
            name = "lr" if isinstance(e, Read) and e.name == "lr" else None
            if isinstance(e, Optimizer):
                name = f"optimizer.{e.name}"
            if name is not None:
                also = [Label(span_of(gradient), "grad is assigned here, before backward() returns")]
                report.error("RX0317", f"`{name}` is read before the gradient is final", span_of(e),
                             "it is known in optimizer.step()",
                             "read it below the last assignment to grad", also)  # fmt: skip
