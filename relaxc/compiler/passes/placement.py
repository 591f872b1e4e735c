"""Place each entry of a schedule in a stage of the iteration, and say why it stands there."""

from __future__ import annotations

from collections.abc import Iterator

from relaxc.compiler.passes.fusion import Boundary, Entry, FusionGroup
from relaxc.compiler.passes.specialize import Origin, StartExchange, StraightLine
from relaxc.kinds import OperationKind, Stage
from relaxc.manifest import WEIGHT, OperationPlan


def assign_stages(line: StraightLine, schedule: list[Entry]) -> Iterator[tuple[Stage, FusionGroup | OperationPlan]]:
    """Yield each group, start and finish with its stage, in order."""
    in_step = Stage.PRE_STEP if line.steps else Stage.POST_STEP
    first = Stage.BACKWARD if Boundary.BACKWARD_RETURNED in schedule else in_step
    next_stage = {
        Boundary.EXCHANGES_STARTED: first,
        Boundary.BACKWARD_RETURNED: in_step,
        Boundary.OPTIMIZER_STEPPED: Stage.POST_STEP,
        Boundary.DEFERRED: Stage.DEFERRED,
    }
    stage = Stage.START if Boundary.EXCHANGES_STARTED in schedule else first
    for entry in schedule:
        if isinstance(entry, Boundary):
            stage = next_stage[entry]
        else:
            yield stage, entry


def reason(stage: Stage, entry: FusionGroup | OperationPlan, line: StraightLine) -> str:
    """Say in the user's words why `entry` stands in `stage`. `relaxc explain` prints this."""
    if isinstance(entry, FusionGroup):
        if entry.writes_scalars:
            return "norms need whole parameters"
        return _COMPUTE[stage] if line.steps or stage != Stage.POST_STEP else "there is no optimizer step to wait for"
    if entry.delayed:
        return "it was started in an earlier iteration and is applied here"
    if entry.kind == OperationKind.FINISH:
        return _FINISH[stage]
    if stage == Stage.START:
        return _reason_for_early_start(line, entry.number)
    return _START[stage if line.steps or stage != Stage.POST_STEP else Stage.DEFERRED]


def _reason_for_early_start(line: StraightLine, number: int) -> str:
    value = next(e.value for e in line.events if isinstance(e, StartExchange) and e.number == number)
    operands = line.operands(value, Origin.INITIAL)
    kinds = [*(["weights"] if WEIGHT in operands else []), *(["states"] if operands - {WEIGHT} else [])]
    return f"it needs only {' and '.join(kinds) or 'numbers'}, so it overlaps with forward and backward"


_COMPUTE = {
    Stage.START: "needs nothing that this iteration computes",
    Stage.BACKWARD: "gradients must be ready when backward returns",
    Stage.PRE_STEP: "the optimizer's step needs it",
    Stage.POST_STEP: "needs the result of the optimizer's step",
    Stage.DEFERRED: "weights are needed at the next forward",
}
_START = {
    Stage.BACKWARD: "the gradients are ready",
    Stage.PRE_STEP: "its value is known before the optimizer's step",
    Stage.POST_STEP: "its value is known after the optimizer's step",
    Stage.DEFERRED: "its value is known",
}
_FINISH = {
    Stage.START: "its result is needed at once",
    Stage.BACKWARD: "gradients must be ready when backward returns",
    Stage.PRE_STEP: "its result is needed before the optimizer's step",
    Stage.POST_STEP: "its result is needed after the optimizer's step",
    Stage.DEFERRED: "weights are needed at the next forward",
}
