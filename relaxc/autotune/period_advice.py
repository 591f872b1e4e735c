"""Names a longer period for a run of `late_signs` that waits for the network."""

from typing import NamedTuple

from relaxc.autotune.bottleneck import Bottleneck
from relaxc.predict.cost_model import LATENCIES, best_period
from relaxc.predict.efficiency import TUNABLE_SPEC, for_workers, with_period
from relaxc.predict.simulator.periods import initial_scalars, periods
from relaxc.worker.worker import Worker


class PeriodAdvice(NamedTuple):
    """The period of a run, its number of workers, and the one-way latency of its link in seconds."""

    period: int
    workers: int
    latency: float

    @staticmethod
    def of(worker: Worker) -> PeriodAdvice | None:
        """Describe the run of a worker, or return None if it has another spec."""
        body, workers = worker.scheduled.manifest.bodies[-1], worker.scheduled.schedule.workers
        if body.program is None or body.statement.split()[:3] != ["relax", "with", TUNABLE_SPEC]:
            return None
        period = min(periods(body.program, initial_scalars(body.program, workers)), default=1)
        return PeriodAdvice(period, workers, worker.connection.groups.latency)

    def line(self, step: float, bottleneck: Bottleneck) -> str:
        """Return the advice for steps of `step` seconds, or an empty string if no longer period is better."""
        transfer = self.period * (step - LATENCIES * self.latency)  # The link is busy throughout a step that waits.
        period = best_period(step - bottleneck.network_seconds, transfer, self.latency, self.workers)
        efficiency = for_workers(with_period(period), self.workers, depends_on_workers=True)
        if bottleneck.limit != "network" or period <= self.period or efficiency is None:
            return ""
        return (
            f"`--set period={period}` may reach a loss sooner on this link, though it needs more steps: "
            f"its statistical efficiency is about {efficiency.median:.2f}"
        )
