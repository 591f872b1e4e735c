"""Checks the `result` of an algorithm: the value that the model holds between two iterations.

A result is a state that starts as the weights, or the weights minus a state that starts at 0. Training therefore starts
from the weights that the model holds at attach or after a load. Each worker computes the result without a message, so
the result must be equal on all workers.
"""

from __future__ import annotations

from relaxc.compiler.analysis.summary import result_plan
from relaxc.compiler.analysis.typed_body import TypedBody, span_of
from relaxc.compiler.ir.printer import print_expression
from relaxc.compiler.ir.program import Constant, Read, reads
from relaxc.compiler.ir.replication import LOCAL
from relaxc.compiler.syntax.collector import Collector
from relaxc.kinds import Shape


def check_result(typed: TypedBody, report: Collector) -> None:
    result, plan = typed.body.result, result_plan(typed.body)
    if result is None:
        return
    span, text = span_of(result), print_expression(result.value)
    state = next((state for state in typed.body.states if plan is not None and state.name == plan.state), None)
    if plan is None or state is None or state.shape != Shape.TENSOR:
        report.error("RX0324", f"`{text}` can't be a result", span, "",
                     "write `result = STATE` or `result = weight - STATE`, with a state that is a tensor")  # fmt: skip
        return
    if state.initial != (Constant(0.0) if plan.is_lead else Read("weight")):
        help_ = f"write state {state.name} = {'0' if plan.is_lead else 'weight'}"
        report.error("RX0324", f"the result `{text}` does not start as the weights", span, "", help_)
    replication = {**typed.replication.states, "weight": max(typed.replication.weight.values())}
    if differing := sorted(name for name in reads(result.value) if replication[name] == LOCAL):
        report.error("RX0325", f"the result `{text}` may differ between workers", span,
                     f"`{differing[0]}` is each worker's own",
                     "change a result only by means or sums that are not asynchronous, or leave it out")  # fmt: skip
