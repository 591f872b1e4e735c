"""Decides how late in an iteration the predicates of asynchronous blocks may be evaluated."""

from __future__ import annotations

from typing import Any

from relaxc.kinds import Stage
from relaxc.manifest import ProgramPlan, predicates_of
from relaxc.schedule.control_flow import ASYNC


def arrivals_can_wait_for_step(program: ProgramPlan) -> bool:
    """Whether the predicates of asynchronous blocks may be evaluated as late as before the optimizer's step.

    They may if no other predicate and no operation before the step depends on them.
    """
    predicates = predicates_of(program.control)
    asynchronous = {n for n, predicate in enumerate(predicates) if predicate.delay == ASYNC}
    if not asynchronous or any(c.parent in asynchronous for c in program.control):
        return False
    operations: dict[Any, Any] = {}
    for path in program.paths:
        others = tuple(value for n, value in enumerate(path.predicate_values) if n not in asynchronous)
        before_step = [path.stage(stage) for stage in (Stage.START, Stage.BACKWARD)]
        if operations.setdefault(others, before_step) != before_step:
            return False
    return True
