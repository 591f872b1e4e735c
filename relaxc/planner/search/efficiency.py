"""Estimates the efficiency of a plan in the user's run from the nearest measurements."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple

from relaxc.planner.cost.network import LinearCost
from relaxc.planner.cost.network_text import parse_network
from relaxc.planner.search.measurements import Measurement

MIN_LATENCY = 1e-3
"""Links with latencies below this number of seconds count as alike."""


class Conditions(NamedTuple):
    """The circumstances of a measurement, as in `Measurement`."""

    steps: int
    workers: int
    data: str
    network: str


@dataclass(frozen=True)
class Efficiency:
    """The mean, the lowest and the highest efficiency over the measured tasks. None of them is above 1."""

    mean: float
    low: float
    high: float
    tasks: tuple[str, ...]
    conditions: Conditions


def nearest_efficiency(
    measurements: Sequence[Measurement], steps: int, workers: int, divided_data: bool, link: LinearCost
) -> Efficiency | None:
    """Estimate the efficiency of one spec in a run.

    The steps, the workers, the data and the link are each replaced by the nearest value that was measured. If only one
    task was measured with such a value, such as a long run, the other tasks are assumed to change by the same factor.

    Args:
        measurements: The measurements of the spec.
        steps: The length of the run.
        workers: The number of workers.
        divided_data: Whether each worker has another kind of data.
        link: The link between workers. It matters only for measurements on emulated links.

    Returns:
        None if there are no measurements.
    """
    if not measurements:
        return None
    wanted = Conditions(
        min((m.steps for m in measurements), key=lambda measured: _distance(measured, steps)),
        min((m.workers for m in measurements), key=lambda measured: _distance(measured, workers)),
        min((m.data for m in measurements), key=lambda measured: (measured == "divided") != divided_data),
        min((m.network for m in measurements), key=lambda measured: _link_distance(measured, link)),
    )
    values = {(m.task, Conditions(m.steps, m.workers, m.data, m.network)): min(m.efficiency, 1.0) for m in measurements}
    by_task = {task: _of_task(values, task, wanted) for task in dict.fromkeys(m.task for m in measurements)}
    each = by_task.values()
    return Efficiency(fmean(each), min(each), max(each), tuple(by_task), wanted)


def _distance(first: float, second: float) -> float:
    return abs(math.log(first / second))


def _link_distance(network: str, link: LinearCost) -> float:
    if not network or not link.each:
        return math.inf
    other = parse_network(network).link
    return _distance(other.each, link.each) + _distance(max(other.fixed, MIN_LATENCY), max(link.fixed, MIN_LATENCY))


def _of_task(values: dict[tuple[str, Conditions], float], task: str, wanted: Conditions) -> float:
    """Take the task's nearest measurement, and multiply it by the measured effect of each condition that differs."""

    def differences(conditions: Conditions) -> list[str]:
        return [name for name in Conditions._fields if getattr(conditions, name) != getattr(wanted, name)]

    start = min((conditions for of, conditions in values if of == task), key=lambda c: len(differences(c)))
    efficiency = values[task, start]
    for name in differences(start):
        ratios = [
            values[of, changed] / value
            for (of, conditions), value in values.items()
            if value > 0 and getattr(conditions, name) == getattr(start, name)
            and (of, changed := conditions._replace(**{name: getattr(wanted, name)})) in values
        ]  # fmt: skip
        efficiency *= fmean(ratios) if ratios else 1.0
    return min(efficiency, 1.0)


def scaled_to_workers(alone: Efficiency, workers: int) -> Efficiency:
    """Estimate the efficiency of one worker alone against DDP with another number of workers than was measured.

    The efficiency is 1 for one worker, and is assumed to fall by the same factor with each doubling of the workers.
    With equal data it is at least 1 / workers: in `workers` steps, one worker sees as many samples as all in one step.
    """
    if workers == alone.conditions.workers:
        return alone
    exponent = math.log(workers) / math.log(alone.conditions.workers)
    floor = 1 / workers if alone.conditions.data == "equal" else 0.0
    mean, low, high = (max(math.pow(value, exponent), floor) for value in (alone.mean, alone.low, alone.high))
    return replace(alone, mean=mean, low=low, high=high)
