"""Finds the periods of a program, and the iteration from which a prediction simulates it."""

import math
import sys
from collections.abc import Mapping

from relaxc.plan.enums import ControlKind, Shape
from relaxc.plan.manifest import PathPlan, ProgramPlan, predicates_of
from relaxc.plan.scalar_expressions import evaluate, names
from relaxc.plan.schedule.control_flow import Control, LazyScalars, set_finite

UNKNOWN_SETTING = 1.0
"""The value of each setting of the optimizer, which a prediction doesn't know. No period depends on a setting."""
SAMPLED_PERIODS = 8
"""The number of mean periods of a random `every` to simulate."""
STEADY_STATE_ITERATION = 10_000
"""If a period changes during a run, the simulation starts at this iteration."""


def initial_scalars(program: ProgramPlan, workers: int) -> dict[str, float]:
    """Return `t`, `workers`, `rank` and the scalar states of rank 0 before the first iteration."""
    scalars = {"t": 0.0, "workers": float(workers), "rank": 0.0}
    for state in program.states:
        if state.shape == Shape.CPU_SCALAR:
            scalars[state.name] = evaluate(state.initial, scalars)
    return scalars


def has_changing_period(program: ProgramPlan) -> bool:
    return any(names(c.value) - {"workers"} for c in program.control if c.kind == ControlKind.EVERY)


def scalars_after_warm_up(program: ProgramPlan, workers: int) -> dict[str, float]:
    """Return the scalars after all phases that have a length, or in the steady state if a period changes."""
    scalars = initial_scalars(program, workers)
    if has_changing_period(program):
        control = Control(program.control, scalars, workers, seed=0)
        paths = {path.predicate_values: path for path in program.paths}
        for t in range(STEADY_STATE_ITERATION):
            end_iteration(paths[control.evaluate(t, defer_async=True).predicate_values], scalars)
    phase_ends = [c.end or 0 for c in program.control if c.kind == ControlKind.PHASE and c.parent < 0]
    return scalars | {"t": float(max([scalars["t"], *phase_ends]))}


def runs_after_warm_up(program: ProgramPlan) -> dict[int, int]:
    """Return how often each block that contains `phase` blocks has run after all phases that have a length."""
    predicates = predicates_of(program.control)
    nested = [c for c in predicates if c.kind == ControlKind.PHASE and c.parent >= 0]
    parents = {c.parent for c in nested}
    return {predicates[n].block: max(c.end or 0 for c in nested if c.parent == n) for n in parents}


def end_iteration(path: PathPlan, scalars: dict[str, float]) -> None:
    """Update `t` and the states in `scalars` after an iteration that has taken `path`."""
    values = LazyScalars(path.numbers, scalars, read=lambda _: UNKNOWN_SETTING)
    for state, name in path.states:
        set_finite(scalars, state, values[name])
    scalars["t"] += 1


def periods(program: ProgramPlan, scalars: Mapping[str, float]) -> list[int]:
    """Return the iterations between two runs of each `every` block. Nested periods multiply.

    A block is left out if it contains another `every` and has no exchange of its own.
    """
    lets = [(c.name, c.value) for c in program.control if c.kind == ControlKind.SET]
    values = LazyScalars(lets, scalars, read=lambda _: UNKNOWN_SETTING)
    predicates, lengths = predicates_of(program.control), {-1: 1}  # -1 is the parent of the outermost blocks.
    for n, c in enumerate(predicates):
        period = math.ceil(min(max(1, evaluate(c.value, values)), sys.maxsize)) if c.kind == ControlKind.EVERY else 1
        lengths[n] = lengths[c.parent] * period * (SAMPLED_PERIODS if c.how == "geometric" else 1)
    every = {n: c for n, c in enumerate(predicates) if c.kind == ControlKind.EVERY}
    outer, sending = {c.parent for c in every.values()}, {transfer.block for transfer in program.transfers}
    return [lengths[n] for n, c in every.items() if n not in outer or c.block in sending]
