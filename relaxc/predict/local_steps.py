"""Estimates the specs with local steps, and picks the period that suits a link. It needs no torch and no compiler."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from relaxc.plan.parameters import Parameter
from relaxc.predict.cost_model import LATENCIES, LOCAL_STEPS, Candidate, Estimate, Workload, best, efficiency_of
from relaxc.predict.efficiency import PERIODS, for_workers, period_in, with_period

MUCH_FASTER = 1.25
"""Local steps are suggested if they reach a loss this many times as fast as the best other plan."""
LINK_MARGIN = 1.2
"""A safety factor on the predicted transfer time of local SGD. Link-bound steps take up to 20 % longer."""


class _Period(NamedTuple):
    period: int
    time_to_loss: float


class LocalSteps(NamedTuple):
    """A model and a link for a spec whose parameters take turns, and apply each mean one step after its turn."""

    computing: float
    """The seconds of a step without its waits."""
    transfer: float
    """The seconds for which the exchanges of a whole period occupy the link."""
    latency: float
    parameters: Sequence[Parameter]
    workers: int
    hiding: float = 1.0
    """The fraction of a step that hides an exchange. A collective of the script waits until the exchange has ended."""

    def turns(self, period: int) -> int:
        """Return how many steps of a period start an exchange. A vector is too small to get a step of its own."""
        return max(min(period, sum(len(each.full_shape) > 1 for each in self.parameters)), 1)

    def step(self, period: int) -> float:
        """Return the mean seconds of a step. Only the steps with a turn can wait."""
        turns = self.turns(period)
        wait = max(self.transfer / turns + LATENCIES * self.latency - self.hiding * self.computing, 0)
        return self.computing + wait * turns / period

    def time_to_loss(self, period: int) -> float:
        """Return the step time of TUNABLE_SPEC divided by its efficiency, or infinity if that is unknown."""
        efficiency = for_workers(with_period(period), self.workers, depends_on_workers=True)
        return self.step(period) / efficiency.median if efficiency else math.inf

    def best_period(self) -> int:
        """Return the period with which TUNABLE_SPEC reaches a loss soonest."""
        return best(_Period(each, self.time_to_loss(each)) for each in range(PERIODS[0], PERIODS[-1] + 1)).period


def with_best_period(workload: Workload, hiding: float = 1.0) -> tuple[Candidate, Candidate]:
    """Return LOCAL_STEPS, with the best period for `late_signs`. `LocalSteps` describes `hiding`."""
    first, tunable = LOCAL_STEPS
    computing, transfer = workload.local_times(tunable)
    transfer *= LINK_MARGIN * PERIODS[0]
    steps = LocalSteps(computing, transfer, workload.latency, workload.parameters, workload.hosts, hiding)
    period = steps.best_period()
    return first, tunable._replace(
        spec=with_period(period),
        matrix_bits=tunable.matrix_bits * PERIODS[0] / period,
        embedding_bits=tunable.embedding_bits * PERIODS[0] / period,
        vector_bits=tunable.vector_bits * PERIODS[0] / period,
    )


def much_faster_local_steps(workload: Workload, time_to_loss: float) -> Estimate | None:
    """Return the best spec with local steps, if its time to a loss is much shorter than `time_to_loss`."""
    local = best(_estimate(workload, candidate) for candidate in with_best_period(workload))
    return local if MUCH_FASTER * local.time_to_loss <= time_to_loss else None


def _estimate(workload: Workload, candidate: Candidate) -> Estimate:
    """Predict a local step. It sends no buffers, since each worker keeps its own."""
    computing, transfer = workload.local_times(candidate)
    period = period_in(candidate.spec) or 1
    steps = LocalSteps(computing, period * transfer, workload.latency, workload.parameters, workload.hosts)
    efficiency = efficiency_of(candidate, workload.hosts).median
    return Estimate(candidate, workload.exchange_bytes(candidate), steps.step(period), efficiency)
