"""Names a longer period for a run of `late_signs` that waits for the network."""

from typing import NamedTuple

from relaxc.autotune.bottleneck import Bottleneck
from relaxc.comm.replicas import Replicas
from relaxc.predict.cost_model import LATENCIES, NOTABLE_FACTOR
from relaxc.predict.efficiency import PERIODS, TUNABLE_SPEC, for_workers, with_period
from relaxc.predict.local_steps import LocalSteps
from relaxc.predict.network import BITS
from relaxc.worker.worker import Worker

MICROSECONDS = 1e6


class PeriodAdvice(NamedTuple):
    """The period of a run, and its model and link. The times of `steps` are measured later."""

    period: int
    steps: LocalSteps

    @staticmethod
    def of(worker: Worker, replicas: Replicas) -> PeriodAdvice | None:
        """Describe the run of a worker. Return None unless its spec is TUNABLE_SPEC, with any period. Collective."""
        manifest, workers = worker.scheduled.manifest, worker.scheduled.schedule.workers
        # All ranks or none must gather. Their programs are equal, but `library_name` may differ, so it is tested later.
        if not any(control.how == "staggered" for program in manifest.programs for control in program.control):
            return None
        # Each rank has measured its latency to the store, which usually runs on the host of rank 0.
        (latencies,) = replicas.gather([round(MICROSECONDS * worker.connection.groups.latency)])
        if manifest.library_name != TUNABLE_SPEC:
            return None
        period, parameters = int(manifest.settings["period"]), worker.checked.parameters.parameters
        return PeriodAdvice(period, LocalSteps(0.0, 0.0, max(latencies) / MICROSECONDS, parameters, workers))

    def line(self, step: float, step_bytes: float, bottleneck: Bottleneck) -> str:
        """Return the advice for steps of `step` seconds, or an empty string if no longer period is notably better."""
        if bottleneck.limit not in ("network", "collective"):
            return ""
        computing, turns = step - bottleneck.network_seconds, self.steps.turns(self.period)
        busy = self.period * bottleneck.network_seconds + turns * computing
        if bottleneck.collective and bottleneck.bits_per_second:  # The wait doesn't tell how much has overlapped.
            busy = min(busy, self.period * BITS * step_bytes / bottleneck.bits_per_second)
        transfer = max(busy - turns * LATENCIES * self.steps.latency, 0.0)
        steps = self.steps._replace(computing=computing, transfer=transfer)
        if (line := self._line_for(steps)) or not bottleneck.collective:
            return line
        line = self._line_for(steps._replace(hiding=0.0))
        return line and f"if the script keeps this call, {line}"

    def _line_for(self, steps: LocalSteps) -> str:
        period = steps.best_period()
        is_better = NOTABLE_FACTOR * steps.time_to_loss(period) <= steps.time_to_loss(max(self.period, PERIODS[0]))
        efficiency = for_workers(with_period(period), steps.workers, depends_on_workers=True)
        if period <= self.period or not is_better or efficiency is None:
            return ""
        return (
            f"`--set period={period}` may reach a loss sooner on this link, though it needs more steps: "
            f"its statistical efficiency is about {efficiency.median:.2f}"
        )
