"""Compares a plan with DistributedDataParallel (DDP), and takes the next plan to try from `relaxc tune`'s ranking."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from relaxc.planner.search.ranking import Ranking, Times, pick
from relaxc.units import format_seconds


class Figure(NamedTuple):
    """One of the key results at the top of the page, such as the time of an iteration."""

    name: str
    value: str
    detail: str


@dataclass(frozen=True)
class Advice:
    """The next thing to try."""

    action: str
    reason: str
    spec: str | None = None
    """The spec to try, as an argument for commands. None if there is nothing to try."""


def ratios_to_ddp(own: Times, ranking: Ranking) -> list[Figure]:
    """Return the plan's time of an iteration and its time to a loss, each as a multiple of DDP's time."""
    ddp, measured = ranking.ddp, own.efficiency
    times = f"{format_seconds(own.iteration)} an iteration, against {format_seconds(ddp.iteration)} with DDP."
    iteration = Figure("Iteration", _ratio(own.iteration, ddp.iteration), times)
    if measured is None:
        detail = "The efficiency of this plan was not measured for such a run. It may need more steps than DDP."
        return [iteration, Figure("Time to a loss", "not measured", detail)]
    values = " to ".join(dict.fromkeys([f"{measured.low:.2f}", f"{measured.high:.2f}"]))
    steps, workers = measured.conditions.steps, measured.conditions.workers
    detail = f"The efficiency was {values} on small tasks, with {steps:,} steps and {workers} workers."
    return [iteration, Figure("Time to a loss", _ratio(own.seconds, ddp.seconds), detail)]


def _ratio(seconds: float, ddp: float) -> str:
    return "never" if math.isinf(seconds) else f"{seconds / ddp:.{2 if seconds >= ddp / 10 else 3}f} × DDP"


def advise(own: Times, ranking: Ranking, alone: Times) -> Advice:
    """Compare the user's plan with the plans of a ranking, and say which plan to use or to try next.

    Args:
        own: The times of the user's plan.
        ranking: The plans that `relaxc tune` suggests. The first row is `allreduce`.
        alone: The times of one worker alone.
    """
    ddp, tuned = ranking.ddp, ranking.pick
    # `pick` takes the first of equally fast plans, so this order prefers DDP, and then the user's plan.
    best = pick([ddp, own, *ranking.rows])
    if best is own and own.efficiency is None:
        break_even = own.iteration / tuned.seconds
        reason = f"This plan reaches a loss sooner only if its efficiency on your model is above {break_even:.2f}."
        return Advice(f"Compare this plan with `{tuned.name}`", reason, tuned.name)
    note = ""
    if ranking.loses_to(alone) and alone.seconds < best.seconds:
        note = f" One worker alone is faster still: {_ratio(alone.seconds, ddp.seconds)}."
    none_faster = f"No plan that `relaxc tune` suggests reaches a loss clearly sooner.{note}"
    if best is own:
        return Advice("Keep this plan", none_faster)
    if best is ddp:
        return Advice("Stay with DDP", none_faster)
    times = f"{format_seconds(tuned.iteration)} an iteration, and {_ratio(tuned.seconds, ddp.seconds)} to a loss"
    reason = f"It is the pick of `relaxc tune`. Compiled for this network, it takes {times}.{note}"
    return Advice(f"Try `{tuned.name}`", reason, tuned.name)
