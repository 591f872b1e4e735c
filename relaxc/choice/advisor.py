"""Observes a run whose spec the user has given. If the run waits for the network, the log names a better spec, once."""

from __future__ import annotations

import weakref

from torch._C._distributed_c10d import PrefixStore  # not exported to type checkers

from relaxc.background import BackgroundCall
from relaxc.choice import search
from relaxc.choice.account import PlanPeriod
from relaxc.choice.model import WatchedModel
from relaxc.choice.observer import Observer
from relaxc.choice.reports import ReportRound, StepReport
from relaxc.choice.times import SAMPLES, TypicalStep, typical_step
from relaxc.log import logger
from relaxc.planner import ladder
from relaxc.planner.inquiry import NOTABLE_FACTOR, Predictions, span_of
from relaxc.training.comm.process_groups import Rendezvous
from relaxc.training.detection import machine
from relaxc.training.model.parameters import is_first_process
from relaxc.training.worker.worker import Worker

SECONDS_BEFORE_ADVICE = 10.0


class Advisor(Observer[WatchedModel]):
    """Keeps the account of one model, and gives the advice. No process ever waits for it.

    The processes report whenever the number of exchanges has doubled, so a long run sends only a few reports.
    """

    def __init__(self, model: WatchedModel) -> None:
        super().__init__(model)
        self._worker: weakref.ref[Worker] | None = None
        self._next_report = 0
        self._round: ReportRound | None = None
        self._inquiry: tuple[BackgroundCall[Predictions], TypicalStep, StepReport] | None = None
        self._has_advised = False

    def _add(self, model: WatchedModel) -> None:
        self.account.begin(PlanPeriod("no plan", is_torch=True))
        self._follow(model)

    def _follow(self, model: WatchedModel) -> Worker | None:
        """Return the model's worker, and start the measurements anew if it is a new worker."""
        worker = model.worker
        if worker is not None and (self._worker is None or self._worker() is not worker):
            scheduled = worker.runner.scheduled
            span = span_of(scheduled.manifest, scheduled.schedule.workers)
            self.watch.restart([worker], span, warm_up=0)
            if self._worker is None:
                name = scheduled.manifest.spec.removesuffix(".relax")
                period = PlanPeriod(name, "the user has given it")
                self.account.begin(period, [worker])
            self._worker = weakref.ref(worker)
            self._next_report = SAMPLES * span
        return worker

    def _after_exchange(self, models: list[WatchedModel], begins_step: bool) -> None:
        for model in models:
            if (worker := self._follow(model)) is not None and _has_regular_steps(worker):
                self._report_if_due(worker)
                if is_first_process(worker.runner.scheduled.hosts.rank, worker.runner.checked.parameters):
                    self._advise(model, worker)

    def _report_if_due(self, worker: Worker) -> None:
        if self.watch.exchanges >= self._next_report:
            groups, hosts = worker.runner.connection.groups, worker.runner.scheduled.hosts
            report = StepReport(
                samples=self.watch.samples(),
                machines={machine(): 1},
                latency=groups.latency,
                spare_memory=self.watch.memory.spare_bytes(len(hosts.local)),
            )
            place = Rendezvous(PrefixStore("advice", groups.store), groups.rank, groups.workers)
            self._round = ReportRound(place, self._next_report, report)
            self._next_report *= 2

    def _advise(self, model: WatchedModel, worker: Worker) -> None:
        if self._inquiry is not None:
            inquiry, times, report = self._inquiry
            if inquiry.result is not None:
                self._has_advised = _log_advice(inquiry.result, times, report, worker.progress.iterations)
            if inquiry.result is not None or inquiry.error:
                self._inquiry = None
        elif not self._has_advised and self._round is not None and self._round.merged is not None:
            self._ask_if_slow(model, worker, self._round.merged)

    def _ask_if_slow(self, model: WatchedModel, worker: Worker, report: StepReport) -> None:
        times, checked = typical_step(report.samples), worker.runner.checked
        if times and times.slowdown > NOTABLE_FACTOR and self.watch.steps * times.step >= SECONDS_BEFORE_ADVICE:
            of_models = [checked.parameters.parameters]
            question = search.question_of(checked.compiled, of_models, model, times, report, checked.offloads)
            self._inquiry, self._round = (search.ask(question), times, report), None


def _has_regular_steps(worker: Worker) -> bool:
    """Whether the run has several hosts, whose steps belong together."""
    scheduled = worker.runner.scheduled
    is_uneven = worker.has_uneven_loops or scheduled.manifest.has_asynchronous_exchanges
    return scheduled.hosts.count > 1 and not is_uneven and not worker.runner.is_stopped


def _log_advice(answer: Predictions, times: TypicalStep, report: StepReport, step: int) -> bool:
    """Log the best rung if it is notably faster than the given plan, and return whether it was logged.

    The best rung is the most exact one that comes close to the shortest time to a loss.
    """
    longest = (1 + ladder.shipped().tolerance) * min((each.time_to_loss for each in answer.candidates), default=0.0)
    best = next((each for each in answer.candidates if each.time_to_loss <= longest), None)
    if best is None or (gain := times.step / answer.running_efficiency / best.time_to_loss) <= NOTABLE_FACTOR:
        return False
    logger.info(
        "%s. `%s` is predicted to reach a loss %.1f times as fast: %s%s",
        search.describe_link(step, times, answer, report),
        best.option,
        gain,
        best.description,
        search.alone_note(answer, best.time_to_loss, report),
    )
    return True
