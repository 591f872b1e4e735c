"""Chooses the plan of a run without a spec, for all models of a process together.

A run begins at rung 0, where torch's own DDP or FSDP2 exchanges the gradients. Each process times its steps
(observer.py), and sends a report from time to time (reports.py). All processes read the same merged report after the
same exchange, so their copies of the `Policy` (policy.py) make the same decision:

    before step 3    The report says that a step computes for 0.5 s and waits for 2.5 s. In the background, rank 0
                     asks the planner, and all processes build `three_bits` (search.py).
    before step 6    The report has the planner's answer, and all builds are ready. A trial of `three_bits` begins.
    before step 13   The report says that a step now takes 0.7 s, so the run keeps the plan.

Whenever a model is not on the policy's rung, the processes vote on a switch (switcher.py). So the same code begins
a trial, returns to an earlier rung, leaves a failed plan (fallback.py), and serves a model that begins to train later.
A rung with local steps must wait until the run has measured whether the workers' data differ (heterogeneity.py).
"""

from __future__ import annotations

import gc
import math
import weakref
from collections.abc import Sequence

import torch.distributed as dist

from relaxc.choice import loads, pacing
from relaxc.choice.account import PlanPeriod
from relaxc.choice.equalize import make_models_equal
from relaxc.choice.habits import ScriptHabit
from relaxc.choice.heterogeneity import Sketcher, has_sites
from relaxc.choice.messages import ChoiceLog
from relaxc.choice.model import ChosenModel
from relaxc.choice.observer import Observer
from relaxc.choice.policy import TRIAL_STEPS, Policy
from relaxc.choice.reports import ReportError, Reports, StepReport
from relaxc.choice.search import Search
from relaxc.choice.switcher import Switcher
from relaxc.choice.times import SAMPLES, TypicalStep, typical_step
from relaxc.planner import ladder
from relaxc.planner.inquiry import NOTABLE_FACTOR, Candidate, span_of
from relaxc.planner.measurements import Efficiency
from relaxc.training.worker.guard import cause_of_failure

EXCHANGES_WITHOUT_STEP = 1024
"""If no optimizer has stepped within this many exchanges, the log says so."""
LONG_WAIT_FACTOR = 4
"""If a step's wait exceeds its computing by more than this factor, the run builds the last rung of the default tier
before the planner has answered. With shorter waits, the planner usually names an earlier rung."""

_choosers: weakref.WeakKeyDictionary[dist.ProcessGroup, Chooser] = weakref.WeakKeyDictionary()


def chooser_for(model: ChosenModel) -> Chooser:
    """Return the chooser of this process. The first call after init_process_group() is collective."""
    world = dist.distributed_c10d._get_default_group()  # noqa: SLF001
    if world not in _choosers:
        _choosers[world] = Chooser(model)
    return _choosers[world]


class Chooser(Observer[ChosenModel]):
    """Exchanges the reports, lets the policy decide, and switches the models to the policy's rung."""

    def __init__(self, model: ChosenModel) -> None:
        super().__init__(model)
        self._reports = Reports(model.device)
        self._log = ChoiceLog(model.name, self.account)
        self._policy = Policy(model.limit, ladder.shipped().limit(), ladder.shipped().tolerance)
        self._search = Search(model.device)
        self._switcher = Switcher(self._policy, self._reports, self._search, self._log)
        self._loads = loads.LoadedStates()
        self._sketcher: Sketcher | None = None
        """Sketches the gradients while the run measures the heterogeneity, and is None at other times."""
        self._heterogeneity: float | None = None
        self._hosts = 1
        self._last = StepReport()
        """The last merged report that had samples."""
        self._next_report: float = 0
        """The count of exchanges at which the next report is sent. It is infinite if the run no longer reports."""
        self._next_read: int | None = None
        """The count of exchanges at which the merged report is read, or None if no report is under way."""
        self.account.begin(PlanPeriod(model.name, is_torch=True))

    # --- events

    def _add(self, model: ChosenModel) -> None:
        """Restart the choice at rung 0, or at the rung of a checkpoint. The times so far lack this model."""
        if self.loop.steps:
            gc.collect()  # A model that the script has dropped must be gone in all processes.
        self._replace_other_wrappers(model)
        if not any(each.worker for each in self.loop.models):
            self.account.begin(PlanPeriod(model.name, is_torch=True))
        model.find_obstacle()
        self._last, self._heterogeneity = StepReport(), None
        rung = 0 if model.obstacle else loads.saved_rung(model)
        self.take_rung(model, rung, waits=rung > 0)
        self._loads.note(model)

    def _replace_other_wrappers(self, model: ChosenModel) -> None:
        """Detach and forget older wrappers of the same weights, since a weight can have only one plan.

        If a forgotten wrapper trains again, the script uses several wrappers in turns, and the run stays with torch.
        """
        for other in self.loop.sharing_weights(model):
            other.prepare(0, None)()
            if model.was_replaced:
                model.obstacle = "several wrappers train the same parameters"
            else:
                other.was_replaced = True
                self.loop.remove(other)

    def take_rung(self, model: ChosenModel, rung: int, waits: bool = True) -> None:
        """Reset the choice, and switch a model to `rung` without a trial, as after the load of a checkpoint.

        The model goes to the lowest rung that any process names, or to rung 0 if a process can't build its rung.
        With `waits=False`, this process only sends its report. A new model without a saved rung needs no more.
        """
        self._policy.reset(model.limit)
        self._search.stop()
        self._measure_anew(_including(model, self.loop.models))
        self._sketcher = None
        error = self._search.build_now(rung, model.limit)
        self._reports.send(StepReport(saved_rung=rung, heterogeneity=loads.saved_heterogeneity(model), error=error))
        if not waits or (merged := self._receive()) is None:
            return
        if merged.error:
            self._log.cannot_resume(merged.error)
        elif merged.saved_rung:
            self._search.build_now(merged.saved_rung, model.limit)
            self._take_heterogeneity(merged, [model])
            efficiency = self._efficiency_of(merged.saved_rung, model)
            self._policy.keep(merged.saved_rung, efficiency.median if efficiency else 1.0)
            self._log.resumes(merged.saved_rung)
        self._switch([model], begins_step=True, is_counted=False)

    def before_join(self, model: ChosenModel) -> None:
        """Exchange a report, and switch if that is due. Called when the script enters join().

        Within the block, a process may run out of batches, and stop reporting. So from now on, the processes decide
        and switch only here, unless the plan fails.
        """
        model.uses_join = True
        self._sketcher = None
        self._log.notes_join()
        self.add(model)
        models = _including(model, self.loop.models)
        if self._policy.rung > ladder.shipped().last_of_precision:
            self._log.goes_back(ScriptHabit.JOINS)
            self._policy.reset(self._policy.limit)
        elif self._next_report < math.inf:
            self._send_report(models)
            self._read_report(models)
        self._switch(models, begins_step=True, is_counted=False)
        self._measure_anew(models, is_choosing=self._next_report < math.inf)

    def leave_failed_plans(self, model: ChosenModel) -> None:
        """Go back to rung 0 if a plan has failed on any process of a script with join(). Collective.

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
        self._loads.note_new_loads(models)
        if self._sketcher is not None:
            self._sketcher.after_exchange(ends_step=begins_step)
        for model, reason in failures:
            self._search.stop()
            self._switcher.rule_out(model.rung, reason)
        self._read_if_due(models)
        if self._next_read is None and self.watch.exchanges >= self._next_report and not self._switcher.is_due(models):
            self._send_report(models)
            self._read_if_due(models)
        self._switch(models, begins_step)

    # --- reports

    def _send_report(self, models: Sequence[ChosenModel]) -> None:
        samples, is_searching = self.watch.samples(), self._search.times is not None
        waits = (own_times := typical_step(samples)) is not None and own_times.slowdown > NOTABLE_FACTOR
        report = StepReport(
            step=max((max(model.iterations, model.updates) for model in models), default=0),
            exchanges=self.watch.exchanges,
            samples=samples,
            spare_memory=self.watch.memory.spare_bytes(max(self._last.machines.values(), default=1)) if waits else None,
            limits=[model.limit for model in models],
            error=next((model.obstacle for model in models if model.obstacle), self._search.error),
            habits=self._habits(models) if is_searching else None,
            sketches=None if self._sketcher is None else self._sketcher.sketches(),
            answer=self._search.answer,
            ready=self._search.ready,
            refusals=self._search.refusals,
            checksums=self._loads.take_checksums(),
        )
        self._reports.send(report)
        if self._policy.trial is not None:  # A plan that is too slow must be left soon.
            delay = 0
        elif (times := typical_step(self._last.samples)) is None:
            delay = 1
        else:
            delay = pacing.exchanges_until_read(self._last, times, is_searching, self.watch.stride)
        self._next_read = self.watch.exchanges + delay

    def _habits(self, models: Sequence[ChosenModel]) -> list[ScriptHabit] | None:
        found = [ScriptHabit.JOINS] if _use_join(models) else []
        for model in models:
            if model.habits is not None:
                if (habits := model.habits.habits(model.training())) is None:
                    return None
                found += habits
        return found

    def _receive(self) -> StepReport | None:
        """Return the merged report, or None if it doesn't arrive.

        The run then keeps its plan and stops reporting. If a process is lost, the next exchange raises the error.
        """
        self._next_read = None
        try:
            report = self._reports.receive()
        except ReportError as error:
            self._log.has_no_reports(str(error))
            self._search.stop()
            self._next_report = math.inf
            return None
        self._hosts = len(report.machines)
        return report

    def _read_if_due(self, models: Sequence[ChosenModel]) -> None:
        if self._next_read is not None and self.watch.exchanges >= self._next_read:
            self._read_report(models)

    def _read_report(self, models: Sequence[ChosenModel]) -> None:
        if (report := self._receive()) is None:
            return
        if report.has_different_tensors and make_models_equal(models):
            self._log.makes_equal()
        self._take_heterogeneity(report, models)
        if len(report.limits) > 1:
            self._log.has_several_limits(report.limits[0])
        of_one_machine = [ladder.shipped().last_of_precision] if len(report.machines) == 1 else []
        self._policy.limit = min([self._policy.limit, *report.limits, *of_one_machine])
        if report.error:
            (self._log.goes_back if self._policy.rung else self._log.stays_for_good)(report.error)
            self._policy.reset(limit=0)
            self._search.stop()
            self._next_report = math.inf
        elif (times := typical_step(report.samples)) is None:
            self._next_report = pacing.next_report_without_steps(self.watch.exchanges)
        elif not self._switcher.is_due(models):
            self._last = report
            self._decide(models, report, times)
            pause = pacing.exchanges_until_report(report, times, is_searching=self._search.times is not None)
            self._next_report = self.watch.exchanges + (self.watch.stride if self._policy.trial else pause)

    # --- decisions

    def _decide(self, models: Sequence[ChosenModel], report: StepReport, times: TypicalStep) -> None:
        policy = self._policy
        if (trial := policy.trial) is not None:
            if times.steps >= TRIAL_STEPS:
                last_rung = policy.kept_rung
                self._log.ends_trial(trial, times, last_rung, is_kept=policy.end_trial(times))
        elif policy.should_try_earlier(times, round(report.exchanges / times.exchanges)):
            self._search.stop()
            policy.try_earlier(times)
            self._log.tries_earlier(policy.rung, times, report)
        elif not policy.needs_answer(times, report.step):
            self._search.stop()
            if times.steps >= SAMPLES:
                self._log.stays_while_fast(times)
        elif self._search.is_stale(times):
            self._search.start(models, policy.rung, times, report, has_sites(self._heterogeneity))
            likely = min(policy.limit, policy.default_limit)
            if times.waiting > LONG_WAIT_FACTOR * times.computing and policy.may_try(likely, times):
                self._search.build([likely], models)  # The planner probably names it, or it serves in the meantime.
        elif report.answer is not None and report.habits is not None:
            self._follow_answer(models, report, times)

    def _follow_answer(self, models: Sequence[ChosenModel], report: StepReport, times: TypicalStep) -> None:
        policy, answer, habits, asked = self._policy, report.answer, report.habits, self._search.times
        assert answer is not None and habits is not None and asked is not None
        for rung, reason in report.refusals.items():
            if policy.may_try(rung, asked):
                self._switcher.rule_out(rung, reason)
        wanted = policy.wanted(answer, asked, habits, report.step)
        self._search.build([candidate.rung for candidate in wanted], models)
        unmeasured = [each for each in wanted if self._needs_heterogeneity(each)]
        if unmeasured and self._heterogeneity is None and self._sketcher is None:
            self._sketcher = Sketcher.of_models(models)
            self._log.measures_heterogeneity()
        elif unmeasured and self._heterogeneity is not None and unmeasured == wanted:
            self._search.stop(keeps_builds=True)  # The answer predates the measurement, so the run asks again.
        chosen = next((each for each in wanted if each.rung in report.ready and each not in unmeasured), None)
        if wanted and chosen is None:
            return
        self._log.follows_answer(policy, chosen, asked, report)
        self._search.stop(keeps_builds=True)
        if chosen is None:
            policy.stay(answer, asked, habits, report.step)
        else:
            policy.try_later(chosen, before=min(asked, times))  # The builds may have slowed the last steps.

    def _needs_heterogeneity(self, candidate: Candidate) -> bool:
        """Whether a rung has local steps, and must wait until the planner's answer accounts for the heterogeneity.

        The measurement must come first, since local steps would distort it.
        """
        is_known = self._heterogeneity is not None and has_sites(self._heterogeneity) == self._search.has_sites
        return candidate.has_own_weights and not is_known

    def _take_heterogeneity(self, report: StepReport, models: Sequence[ChosenModel]) -> None:
        """Store the heterogeneity and end its measurement, if the report has a value for it."""
        if report.heterogeneity is None:
            return
        self._sketcher = None
        self._heterogeneity = self.account.heterogeneity = report.heterogeneity
        for model in models:
            model.progress.heterogeneity = report.heterogeneity
        if has_sites(report.heterogeneity):
            self._log.finds_sites(report.heterogeneity)

    def _efficiency_of(self, rung: int, model: ChosenModel) -> Efficiency | None:
        replicas = model.group.size()
        workers = min(self._hosts, replicas) if self._hosts > 1 else replicas  # A host acts as one worker.
        return ladder.efficiency_of(ladder.shipped().specs[rung], workers, has_sites(self._heterogeneity))

    # --- switches

    def _switch(self, models: Sequence[ChosenModel], begins_step: bool, is_counted: bool = True) -> None:
        """Switch the models that are not on the policy's rung.

        `is_counted` says that the account has already counted the step that begins now.
        """
        if not self._switcher.is_due(models):
            return
        self.watch.record()
        self._next_read = None  # A report that is under way would be out of date.
        if (seconds := self._switcher.switch(models, begins_step)) is None:
            return
        rung = self._policy.rung
        efficiency = self._efficiency_of(rung, models[0]) if rung > self._policy.default_limit else None
        period = PlanPeriod(self._log.name_of(rung), self._log.reason, rung == 0, efficiency, seconds)
        if (trial := self._policy.trial) is not None:
            period.predicted_step = trial.predicted_step
            period.torch_step = trial.before.step if self._policy.kept_rung == 0 else None
        self.account.begin(period, [model.worker for model in models if model.worker], is_counted)
        self._measure_anew(_including(models[0], self.loop.models), self._next_report < math.inf)

    def _measure_anew(self, models: Sequence[ChosenModel], is_choosing: bool = True) -> None:
        """Restart the measurements. The first steps don't count, since a plan with a delay waits less in them."""
        workers = [model.worker for model in models if model.worker]
        schedules = [worker.runner.scheduled for worker in workers]
        span = max((span_of(each.manifest, each.schedule.workers) for each in schedules), default=1)
        times = typical_step(self._last.samples)
        stride = span * (1 if times is None else round(times.exchanges))
        self.watch.restart(workers, stride, warm_up=stride if workers or times else 0)
        self.watch.keeps_first_samples = _use_join(models)
        self._next_read = None
        first_report = stride * (1 + math.ceil(TRIAL_STEPS / span)) if self._policy.trial else 1
        self._next_report = first_report if is_choosing else math.inf


def _including(model: ChosenModel, others: Sequence[ChosenModel]) -> list[ChosenModel]:
    return list(dict.fromkeys([*others, model]))


def _use_join(models: Sequence[ChosenModel]) -> bool:
    return any(model.uses_join for model in models)
