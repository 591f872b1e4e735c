"""Names a longer period for a run of `late_signs` that waits for the network."""

from typing import NamedTuple

from relaxc.autotune.bottleneck import Bottleneck
from relaxc.comm.replicas import Replicas
from relaxc.predict.cost_model import LATENCIES, NOTABLE_FACTOR, LocalSteps
from relaxc.predict.efficiency import PERIODS, TUNABLE_SPEC, for_workers, with_period
from relaxc.predict.simulator.periods import initial_scalars, periods
from relaxc.worker.worker import Worker

MICROSECONDS = 1e6


class PeriodAdvice(NamedTuple):
    """The period of a run, and its model and link. The times of `steps` are measured later."""

    period: int
    steps: LocalSteps

    @staticmethod
    def of(worker: Worker, replicas: Replicas) -> PeriodAdvice | None:
        """Describe the run of a worker, or return None if it has another spec. Collective."""
        body, workers = worker.scheduled.manifest.bodies[-1], worker.scheduled.schedule.workers
        if body.program is None or body.statement.split()[:3] != ["relax", "with", TUNABLE_SPEC]:
            return None
        period = min(periods(body.program, initial_scalars(body.program, workers)), default=1)
        # Each rank has measured its latency to the store, which usually runs on the host of rank 0.
        (latencies,) = replicas.gather([round(MICROSECONDS * worker.connection.groups.latency)])
        parameters = worker.checked.parameters.parameters
        return PeriodAdvice(period, LocalSteps(0.0, 0.0, max(latencies) / MICROSECONDS, parameters, workers))

    def line(self, step: float, bottleneck: Bottleneck) -> str:
        """Return the advice for steps of `step` seconds, or an empty string if no longer period is notably better."""
        computing, turns = step - bottleneck.network_seconds, self.steps.turns(self.period)
        transfer = self.period * bottleneck.network_seconds + turns * (computing - LATENCIES * self.steps.latency)
        steps = self.steps._replace(computing=computing, transfer=max(transfer, 0.0))
        period = steps.best_period()
        is_better = NOTABLE_FACTOR * steps.time_to_loss(period) <= steps.time_to_loss(max(self.period, PERIODS[0]))
        efficiency = for_workers(with_period(period), steps.workers, depends_on_workers=True)
        if bottleneck.limit != "network" or period <= self.period or not is_better or efficiency is None:
            return ""
        return (
            f"`--set period={period}` may reach a loss sooner on this link, though it needs more steps: "
            f"its statistical efficiency is about {efficiency.median:.2f}"
        )
