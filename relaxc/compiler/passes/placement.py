"""Place each entry of a schedule in a stage of the iteration, and say why it stands there.

The boundaries that fusion.py leaves in the schedule separate the stages:

    exchanges_started    end of the first stage: exchanges that overlap with forward and backward
    backward_returned    end of the work that backward() waits for
    optimizer_stepped    the user's optimizer steps here
    deferred             beginning of the last stage, which runs when weights are next needed
"""

from __future__ import annotations

from collections.abc import Iterator

from relaxc.compiler.passes.fusion import Entry, FusionGroup, ScheduleMark
from relaxc.compiler.passes.specialize import StartExchange, StraightLine


def assign_stages(line: StraightLine, schedule: list[Entry]) -> Iterator[tuple[str, Entry]]:
    """Yield each group, start and finish with the name of its stage, in order."""
    marks = {entry.kind for entry in schedule if isinstance(entry, ScheduleMark)}
    in_step = "pre_step" if line.steps else "post_step"
    first = "backward" if "backward_returned" in marks else in_step
    next_stage = {
        "exchanges_started": first,
        "backward_returned": in_step,
        "optimizer_stepped": "post_step",
        "deferred": "deferred",
    }
    stage = "start" if "exchanges_started" in marks else first
    for entry in schedule:
        if isinstance(entry, ScheduleMark) and entry.kind in next_stage:
            stage = next_stage[entry.kind]
        else:
            yield stage, entry


def reason(stage: str, entry: Entry, line: StraightLine) -> str:
    """Say in the user's words why `entry` stands in `stage`. `relaxc explain` prints this."""
    if isinstance(entry, FusionGroup):
        if entry.computes_norm:
            return "norms need whole parameters"
        return _COMPUTE[stage] if line.steps or stage != "post_step" else "there is no optimizer step to wait for"
    if entry.delayed:
        return "it was started in an earlier iteration and is applied here"
    if entry.kind == "finish":
        return _FINISH[stage]
    if stage == "start":
        return _reason_for_early_start(line, entry.number)
    return _START[stage if line.steps or stage != "post_step" else "deferred"]


def _reason_for_early_start(line: StraightLine, number: int) -> str:
    value = next(e.value for e in line.events if isinstance(e, StartExchange) and e.number == number)
    operands = {v for v in line.closure(value) if v not in line.defined}
    kinds = [*(["weights"] if "weight" in operands else []), *(["states"] if operands - {"weight"} else [])]
    return f"it needs only {' and '.join(kinds) or 'numbers'}, so it overlaps with forward and backward"


_COMPUTE = {
    "start": "needs nothing that this iteration computes",
    "backward": "gradients must be ready when backward returns",
    "pre_step": "the optimizer's step needs it",
    "post_step": "needs the result of the optimizer's step",
    "deferred": "weights are needed at the next forward",
}
_START = {
    "backward": "the gradients are ready",
    "pre_step": "its value is known before the optimizer's step",
    "post_step": "its value is known after the optimizer's step",
    "deferred": "its value is known",
}
_FINISH = {
    "start": "its result is needed at once",
    "backward": "gradients must be ready when backward returns",
    "pre_step": "its result is needed before the optimizer's step",
    "post_step": "its result is needed after the optimizer's step",
    "deferred": "weights are needed at the next forward",
}
