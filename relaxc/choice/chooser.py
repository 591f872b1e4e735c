"""Chooses the plan of a run without a spec, for all models of a process together.

Each run begins with torch's own exchange, also after a resume. Each process times its steps (observer.py), and sends
a report from time to time (reports.py). All processes read the same merged report after the same exchange, so their
copies of the `Policy` (policy.py) make the same decision:

    before step 3    The report says that a step computes for 0.5 s and waits for 2.5 s. The formula of the bytes
                     picks `three_bits`, and all processes build it in the background (search.py).
    before step 6    The report says that all builds are ready. A trial of `three_bits` begins.
    before step 13   The report says that a step now takes 0.7 s, so the run keeps the plan.

Whenever a model doesn't have the policy's plan, the processes vote on a switch (switcher.py). So the same code begins
a trial, returns to an earlier plan, leaves a failed plan (fallback.py), and serves a model that begins to train later.
"""

from __future__ import annotations

import gc
import math
import weakref
from collections.abc import Sequence

import torch.distributed as dist

from relaxc.choice import pacing, suitability
from relaxc.choice.account import PlanPeriod
from relaxc.choice.equalize import make_equal_if_different
from relaxc.choice.messages import ChoiceLog
from relaxc.choice.model import ChosenModel
from relaxc.choice.observer import Observer
from relaxc.choice.policy import TRIAL_STEPS, Policy, waits_notably
from relaxc.choice.reports import ReportError, Reports, StepReport
from relaxc.choice.search import Search
from relaxc.choice.switcher import Switcher
from relaxc.choice.times import SAMPLES, TypicalStep, typical_step
from relaxc.choice.workload import size_of, workload_of
from relaxc.planner.precisions import NOTABLE_FACTOR, much_faster_local_steps
from relaxc.training.worker.guard import cause_of_failure

EXCHANGES_WITHOUT_STEP = 1024
"""If no optimizer has stepped within this many exchanges, the log says so."""

_choosers: weakref.WeakKeyDictionary[dist.ProcessGroup, Chooser] = weakref.WeakKeyDictionary()


def chooser_for(model: ChosenModel) -> Chooser:
    """Return the chooser of this process. The first call after init_process_group() is collective."""
    world = dist.distributed_c10d._get_default_group()  # noqa: SLF001
    if world not in _choosers:
        _choosers[world] = Chooser(model)
    return _choosers[world]


class Chooser(Observer[ChosenModel]):
    """Exchanges the reports, lets the policy decide, and switches the models to the policy's plan."""

    def __init__(self, model: ChosenModel) -> None:
        super().__init__(model)
        self._reports = Reports(model.device)
        self._log = ChoiceLog(model.name, self.account)
        self._policy = Policy()
        self._search = Search(model.device)
        self._switcher = Switcher(self._policy, self._reports, self._search, self._log)
        self._last = StepReport()
        """The last merged report that had samples."""
        self._next_report: float = 0
        """The count of exchanges at which the next report is sent. It is infinite if the run no longer reports."""
        self._next_read: int | None = None
        """The count of exchanges at which the merged report is read, or None if no report is under way."""
        self.account.begin(PlanPeriod(model.name, is_torch=True))

    # --- events

    def _add(self, model: ChosenModel) -> None:
        """Restart the choice, since the times so far lack this model."""
        if self.loop.steps:
            gc.collect()  # A model that the script has dropped must be gone in all processes.
        self._replace_other_wrappers(model)
        if not any(each.worker for each in self.loop.models):
            self.account.begin(PlanPeriod(model.name, is_torch=True))
        model.read_parameters()
        self._last = StepReport()
        self._reset(model)

    def _reset(self, model: ChosenModel) -> None:
        self._policy.reset()
        self._search.stop()
        self._measure_anew(_including(model, self.loop.models))

    def _replace_other_wrappers(self, model: ChosenModel) -> None:
        """Detach and forget older wrappers of the same weights, since a weight can have only one plan.

        If a forgotten wrapper trains again, the script uses several wrappers in turns, and the run stays with torch.
        """
        for other in self.loop.sharing_weights(model):
            other.prepare(None, None)()
            if model.was_replaced:
                model.obstacle = "several wrappers train the same parameters"
            else:
                other.was_replaced = True
                self.loop.remove(other)

    def restart(self, model: ChosenModel) -> None:
        """Switch a model to torch's own exchange, and choose anew. Collective."""
        self._reset(model)
        self._switch([model], begins_step=True, is_counted=False)

    def before_join(self, model: ChosenModel) -> None:
        """Exchange a report, and switch if that is due. Called when the script enters join().

        Within the block, a process may run out of batches, and stop reporting. So from now on, the processes decide
        and switch only here, unless the plan fails.
        """
        model.uses_join = True
        self._log.notes_join()
        self.add(model)
        models = _including(model, self.loop.models)
        if self._next_report < math.inf:
            self._send_report(models)
            self._read_report(models)
        self._switch(models, begins_step=True, is_counted=False)
        self._measure_anew(models, is_choosing=self._next_report < math.inf)

    def leave_failed_plans(self, model: ChosenModel) -> None:
        """Go back to torch if a plan has failed on any process of a script with join(). Collective.

        A process calls this method when it has run out of batches, or earlier if a `Fallback` reports a failure. The
        processes exchange the same report in both cases. torch's own join() then serves the rest of the block.
        """
        models = _including(model, self.loop.models)
        for fallback in (each.fallback for each in models if each.fallback):
            fallback.reset_steps()
        causes = (cause_of_failure(each.worker) for each in models if each.worker)
        self._reports.send(StepReport(error=next(filter(None, causes), "")))
        if (merged := self._receive()) is not None and merged.error:
            self._search.stop()
            self._switcher.rule_out(self._policy.return_to_torch(), merged.error)
            self._switch(models, begins_step=True, is_counted=False)

    def _after_exchange(self, models: list[ChosenModel], begins_step: bool) -> None:
        if not dist.is_initialized():  # A script may call its model after the end of its group.
            return
        failures = [(model, reason) for model in models if model.fallback and (reason := model.fallback.reason())]
        if _use_join(models):
            if failures and begins_step:
                self.leave_failed_plans(models[0])
            return
        if self.watch.exchanges == EXCHANGES_WITHOUT_STEP and not self.loop.models:
            self._log.sees_no_step()
        for model, reason in failures:
            self._search.stop()
            self._switcher.rule_out(model.precision, reason)
        self._read_if_due(models)
        if self._next_read is None and self.watch.exchanges >= self._next_report and not self._switcher.is_due(models):
            self._send_report(models)
            self._read_if_due(models)
        self._switch(models, begins_step)

    # --- reports

    def _send_report(self, models: Sequence[ChosenModel]) -> None:
        samples, is_searching = self.watch.samples(), self._search.wanted is not None
        waits = (own_times := typical_step(samples)) is not None and own_times.slowdown > NOTABLE_FACTOR
        spare = self.watch.memory.spare_bytes(max(self._last.machines.values(), default=1)) if waits else None
        report = StepReport(
            step=max((max(model.iterations, model.updates) for model in models), default=0),
            exchanges=self.watch.exchanges,
            samples=samples,
            size=size_of(models) if dist.get_rank() == 0 else None,
            missing_memory=suitability.missing_memory(models, spare, suitability.PRECISION_BYTES),
            suits_local_steps=waits and not self._log.has_suggested and suitability.suits_local_steps(models, spare),
            error=next(filter(None, (model.find_obstacle() for model in models)), ""),
            ready=self._search.ready,
            build_error=self._search.error,
            ranks_may_differ=any(model.ranks_may_differ for model in models),
        )
        self._reports.send(report)
        if self._policy.trial is not None:  # A plan that is too slow must be left soon.
            delay = 0
        elif (times := typical_step(self._last.samples)) is None:
            delay = 1
        else:
            delay = pacing.exchanges_until_read(self._last, times, is_searching, self.watch.stride)
        self._next_read = self.watch.exchanges + delay

    def _receive(self) -> StepReport | None:
        """Return the merged report, or None if it doesn't arrive.

        The run then keeps its plan and stops reporting. If a process is lost, the next exchange raises the error.
        """
        self._next_read = None
        try:
            return self._reports.receive()
        except ReportError as error:
            self._log.has_no_reports(str(error))
            self._search.stop()
            self._next_report = math.inf
            return None

    def _read_if_due(self, models: Sequence[ChosenModel]) -> None:
        if self._next_read is not None and self.watch.exchanges >= self._next_read:
            self._read_report(models)

    def _read_report(self, models: Sequence[ChosenModel]) -> None:
        if (report := self._receive()) is None:
            return
        if report.ranks_may_differ:
            self._make_equal(models)
        if error := report.error or (report.build_error if self._policy.precision is None else ""):
            (self._log.goes_back if self._policy.precision else self._log.stays_for_good)(error)
            self._policy.reset()
            self._search.stop()
            self._next_report = math.inf
        elif (times := typical_step(report.samples)) is None:
            self._next_report = pacing.next_report_without_steps(self.watch.exchanges)
        elif not self._switcher.is_due(models):
            self._last = report
            self._decide(models, report, times)
            pause = pacing.exchanges_until_report(report, times, is_searching=self._search.wanted is not None)
            self._next_report = self.watch.exchanges + (self.watch.stride if self._policy.trial else pause)

    def _make_equal(self, models: Sequence[ChosenModel]) -> None:
        for model in models:
            model.ranks_may_differ = False
            if make_equal_if_different(model):
                self._log.makes_equal()

    # --- decisions

    def _decide(self, models: Sequence[ChosenModel], report: StepReport, times: TypicalStep) -> None:
        policy = self._policy
        if (trial := policy.trial) is not None:
            if times.steps >= TRIAL_STEPS:
                last = policy.kept
                self._log.ends_trial(trial, times, last, is_kept := policy.end_trial(times))
                if is_kept:
                    self._suggest_local_steps(models, report, times)
        elif policy.should_try_earlier(times, round(report.exchanges / times.exchanges)):
            self._search.stop()
            policy.try_earlier(times)
            self._log.tries_earlier(policy.precision, times, report.step)
        elif not waits_notably(times):
            self._search.stop()
            if times.steps >= SAMPLES:
                self._log.stays_while_fast(times)
        elif self._search.is_stale(times):
            self._pick_plan(models, report, times)
        else:
            self._try_if_built(report, times)

    def _pick_plan(self, models: Sequence[ChosenModel], report: StepReport, times: TypicalStep) -> None:
        """Start to build the plan that the formula picks, or say why the run stays."""
        wanted = self._policy.wanted(workload_of(report, times, models[0], self._policy.kept), times)
        if wanted is not None and not report.missing_memory:
            self._search.start(wanted, times, models)
            return
        self._search.stop()
        if wanted is not None:
            self._log.lacks_memory(report.missing_memory)
        elif times.steps >= SAMPLES:
            self._log.stays_while_slow(times)
            self._suggest_local_steps(models, report, times)

    def _try_if_built(self, report: StepReport, times: TypicalStep) -> None:
        wanted, before = self._search.wanted, self._search.times
        assert wanted is not None and wanted.candidate is not None and before is not None
        if report.build_error:
            self._search.stop()
            self._switcher.rule_out(wanted.candidate, report.build_error)
        elif wanted.candidate.spec in report.ready:
            self._search.stop()
            before = min(before, times)  # The builds may have slowed the last steps.
            self._log.tries_coarser(wanted.candidate, before, report.step)
            self._policy.try_coarser(wanted, before)

    def _suggest_local_steps(self, models: Sequence[ChosenModel], report: StepReport, times: TypicalStep) -> None:
        """Name a spec with local steps, if it is much faster than any plan that the run may take."""
        if report.suits_local_steps and len(report.machines) > 1:
            workload = workload_of(report, times, models[0], self._policy.kept)
            wanted = self._policy.wanted(workload, times)
            to_beat = self._policy.time_to_loss(times) if wanted is None else wanted.time_to_loss
            if (local := much_faster_local_steps(workload, to_beat)) is not None and local.candidate is not None:
                self._log.suggests(local.candidate, to_beat / local.time_to_loss)

    # --- switches

    def _switch(self, models: Sequence[ChosenModel], begins_step: bool, is_counted: bool = True) -> None:
        """Switch the models that don't have the policy's plan.

        `is_counted` says that the account has already counted the step that begins now.
        """
        if not self._switcher.is_due(models):
            return
        self.watch.record()
        self._next_read = None  # A report that is under way would be out of date.
        if (seconds := self._switcher.switch(models, begins_step)) is None:
            return
        precision = self._policy.precision
        name, shards = self._log.name_of(precision), models[0].shards_on_host
        period = PlanPeriod(name, self._log.reason, precision is None, seconds, shards)
        if (trial := self._policy.trial) is not None:
            period.predicted_step = trial.predicted_step
            period.torch_step = trial.before.step if self._policy.kept is None else None
        self.account.begin(period, [model.worker for model in models if model.worker], is_counted)
        self._measure_anew(_including(models[0], self.loop.models), self._next_report < math.inf)

    def _measure_anew(self, models: Sequence[ChosenModel], is_choosing: bool = True) -> None:
        """Restart the measurements. The first step after a switch doesn't count, since it allocates buffers."""
        workers = [model.worker for model in models if model.worker]
        times = typical_step(self._last.samples)
        stride = 1 if times is None else round(times.exchanges)
        self.watch.restart(workers, stride, warm_up=stride if workers or times else 0)
        self.watch.keeps_first_samples = _use_join(models)
        self._next_read = None
        first_report = stride * (1 + TRIAL_STEPS) if self._policy.trial else 1
        self._next_report = first_report if is_choosing else math.inf


def _including(model: ChosenModel, others: Sequence[ChosenModel]) -> list[ChosenModel]:
    return list(dict.fromkeys([*others, model]))


def _use_join(models: Sequence[ChosenModel]) -> bool:
    return any(model.uses_join for model in models)
