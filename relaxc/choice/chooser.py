"""Chooses the plan of a run without a spec. If a run with a spec waits for the network, it logs a better spec.

A run begins with rung 0 of specs/ladder.toml, and switches only to later rungs, which are more relaxed. It never goes
beyond its limit, which by default allows only changes to the precision of gradients.

From time to time each process sends a `StepReport` to all others, and reads their reports one *span* later. The plan
itself waits for all workers within a span, so the reports have arrived by then. For `allreduce` a span is one step. All
processes read the same reports before the same step, and so make the same decision:

    before step 2   Ranks 0 and 1 both report 0.5 s of computing. Rank 0 has waited 2 s, and rank 1 has waited 1 s.
    before step 3   Both read the reports, take the shorter wait of 1 s as the cost of the link, and start an `Inquiry`.
    before step 4   Rank 0 reports that its inquiry has compiled rung 2. Rank 1's inquiry still compiles.
    before step 5   Both report rung 2.
    before step 6   Both read these reports, and switch to rung 2.
"""

from __future__ import annotations

import gc
import math
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import median_low
from typing import Any

import msgspec
import torch
import torch.distributed as dist

import relaxc
from relaxc.choice.observation import SAMPLES, HabitFinder, MemoryMeter, ScriptHabit, StepTimer
from relaxc.choice.switching import Prepared, prepare_plan, switch_plan
from relaxc.errors import ExchangeError, ModelError, RelaxError
from relaxc.log import logger
from relaxc.manifest import Manifest
from relaxc.planner.inquiry import FAILED, FASTEST_LINK, NOTABLE_FACTOR, BestRung, Inquiry, Question
from relaxc.planner.predict.programs import periods
from relaxc.protocol.weight_prediction import momentum_warnings
from relaxc.run_environment import UP_TO
from relaxc.training.comm.failure import reason_of
from relaxc.training.comm.process_groups import CollectiveError
from relaxc.training.model.callbacks import unfrozen
from relaxc.training.model.parameters import gather_over_replica, shard_of, worker_of
from relaxc.training.plan import Plan, open_plan
from relaxc.training.session import AttachedPlan
from relaxc.training.setup.checks import check_arguments
from relaxc.training.setup.consistency import OptimizerStatesError
from relaxc.training.setup.next_plan import SwitchError
from relaxc.training.state.checkpoint import RUNG
from relaxc.training.state.in_optimizer import loaded_entry
from relaxc.training.worker.model_calls import may_train_in_this_mode
from relaxc.training.worker.phase import PAUSED
from relaxc.training.worker.worker import Worker
from relaxc.units import format_rate, format_seconds

FIRST_RUNG = "allreduce"
TOLERATED_ERROR = 1.07
"""After a switch, no other plan is considered while a step exceeds its prediction by at most this factor."""
SAMPLES_TO_ASK, SAMPLES_TO_SWITCH = 2, 3
"""A run that waits longer than it computes needs only these samples. The first one often includes a compilation."""
LONG_WAIT = 3.0
"""If a step of `allreduce` waits for more seconds than this, the processes read the reports right after sending them.
That adds a short wait, but saves slow steps before the switch."""
PATIENCE_SHARE, LONGEST_PATIENCE = 0.05, 60.0
"""A switch is never undone, so the link must stay slow for this share of the earlier training, up to these seconds.
If it becomes slow after 100 s, it must stay slow for 5 s. After an hour, it must stay slow for 60 s."""
SECONDS_BEFORE_ADVICE = 10.0
SECONDS_BETWEEN_REPORTS = 1.0
REPORT_BYTES = 768
REPORT_TAG = 17
"""No other message of the group `control` has this tag."""
OUT_OF_MEMORY = "RX0425"
Switch = tuple[BestRung, Plan, Prepared]


class StepReport(msgspec.Struct, frozen=True, array_like=True):
    """The measurements of one process, and the state of its inquiry. `elapsed` is the seconds since the wrap."""

    samples: list[tuple[float, float]]
    """See `StepTimer.samples`."""
    passes: float
    elapsed: float
    latency: float
    spare_memory: int | None
    limit: int | None
    """See `Chooser.limit`. The machines of a run may have been started with different options."""
    habit: ScriptHabit | None
    answered_rung: int | None
    """The rung of the answer, or None while there is no answer or the habits of the script are unknown."""
    predicted_slowdown: float
    refuses_answer: bool


def typical_step(reports: list[StepReport]) -> tuple[float, float]:
    """Return the seconds that the slowest process computes in a step, and the seconds that the network adds.

    All processes wait for the slowest process, which itself waits only for the network. So the shortest wait of each
    sample counts. The median over the samples ignores an occasional evaluation, save or compilation.
    """
    samples = list(zip(*(report.samples for report in reports), strict=False))
    computing = median_low(max(computing for computing, _ in sample) for sample in samples)
    return max(computing, 1e-6), median_low(min(waiting for _, waiting in sample) for sample in samples)


class Chooser:
    """Holds a model's current `plan`.

    Without a given plan, `chooses` is True. `rung` and `name` then identify the plan, and `limit` is the position of
    the last rung that both `up_to` and the option of `relaxc run` allow.

    Raises:
        ModelError: (RX0457) `up_to` is not the name of a rung.
    """

    def __init__(self, given: Plan | None, up_to: str | None) -> None:
        self.chooses = given is None
        self.limit = _limit_of(up_to, os.environ.get(UP_TO)) if self.chooses else None
        self.plan = given or relaxc.compile(FIRST_RUNG)
        self.rung, self.name = 0, FIRST_RUNG
        self.ruled_out: tuple[int, ...] = ()
        """The rungs that a worker could not build, attach or switch to."""
        self.started = time.monotonic()
        self.writes_log = self.has_explained = self.has_offered = False
        self._observer: _Observer | None = None
        self._unread: list[dist.Work] = []
        self.local_passes = 0  # the passes of the current plan within no_sync()

    def take_rung(self, rung: int) -> None:
        """Make a rung the current plan. This blocks while it compiles, so only an attach or a resume calls it.

        Raises:
            ExchangeError: (RX0606) The rung of a saved state is unknown, or beyond the limit.
        """
        from relaxc.planner import ladder

        if not 0 <= rung < len(rungs := ladder.shipped().rungs):
            raise ExchangeError("RX0606", f"the state has the unknown rung {rung}", "resume with its version of relaxc")
        name = rungs[rung].name
        if not self.allows(rung):
            raise ExchangeError(
                "RX0606", f"the checkpoint was saved with {name}, which is beyond this run's limit", _allow_help(name)
            )
        self.plan = relaxc.compile(rungs[rung].spec)
        self.rung, self.name = rung, name

    def allows(self, rung: int) -> bool:
        """Whether the run chooses its plan, and may take this rung."""
        return self.limit is not None and rung <= self.limit

    def take_lowest_limit(self, limits: Sequence[int]) -> None:
        """Take the lowest limit of all processes, and warn once if the limits differ."""
        if len(set(limits)) > 1:
            from relaxc.planner import ladder

            self.limit = min(limits)
            if self.writes_log:
                name = ladder.shipped().names[self.limit]
                logger.warning("the workers have different values of --up-to, so the run takes the lowest: %s", name)

    def attach(self, module: torch.nn.Module, arguments: Mapping[str, Any]) -> AttachedPlan:
        """Attach the current plan. If the workers' optimizers have different states, take a rung with local steps."""
        try:
            relaxed = self.plan.attach(module, **arguments)
        except OptimizerStatesError as error:  # on all workers
            if not self.chooses:
                raise
            saved_rung = (loaded_entry(module, arguments["optimizer"]) or {}).get(RUNG)
            if saved_rung is not None and self.allows(saved_rung):
                self.take_rung(saved_rung)
            else:
                self._take_local_steps(error)
            relaxed = self.plan.attach(module, **arguments)
        self._observe(worker_of(module))
        return relaxed

    def _take_local_steps(self, error: OptimizerStatesError) -> None:
        """Take the first rung with local steps. Raises ExchangeError (RX0601) if the limit doesn't allow this rung."""
        from relaxc.planner import ladder

        manifests = map(ladder.manifest_of, ladder.shipped().specs)
        rung = next(rung for rung, manifest in enumerate(manifests) if not manifest.keeps_replicas_equal)
        if not self.allows(rung):
            allow = _allow_help(ladder.shipped().names[rung])
            help = f"load the same optimizer state on all workers. If the states come from local steps, {allow}"
            raise ExchangeError(error.code, error.message, help) from None
        self.take_rung(rung)
        if dist.get_rank() == 0:
            change = ladder.shipped().rungs[rung].change
            logger.warning("the run takes %s, since %s. With this plan, %s", self.name, error.message, change)

    def suits(self, worker: Worker, optimizers: Sequence[torch.optim.Optimizer]) -> bool:
        """Whether the current plan may go on with other optimizers."""
        try:
            if self.rung > 0:
                training = worker.training
                unwrapped = check_arguments(training.model, optimizers, None, 0)
                prepare_plan(self.plan, worker, replace(training, optimizers=unwrapped))
        except RelaxError as error:
            return error.code == OUT_OF_MEMORY  # The running plan has allocated that memory already.
        return True

    def _observe(self, worker: Worker) -> None:
        """Observe the steps of the current plan, which has just been attached or switched to."""
        self.stop()
        scheduled = worker.runner.scheduled
        shard, shards = shard_of(scheduled.parameters)
        self.writes_log = scheduled.hosts.rank == shard == 0
        if self.chooses:
            worker.choice = self
        if scheduled.hosts.count == 1:
            self.explain(f"the run stays with {self.name}, since it has only one machine", self.chooses)
        elif self.chooses and len(scheduled.hosts.by_rank) * shards < dist.get_world_size():
            # Another group could choose another plan, and weights that both groups hold would then drift apart.
            self.explain(f"the run stays with {self.name}, since the model's group lacks some ranks. Give it a spec")
        elif not worker.options.is_fault_tolerant and not scheduled.manifest.has_asynchronous_exchanges:
            self._observer = _Observer(self, worker)
            self._unread = []
            self.local_passes = 0

    def stop(self) -> None:
        if self._observer is not None:
            self._observer.timer.remove()
            self._observer.habits.remove()
            self._observer.memory.remove()
            self._unread = self._observer.messages  # Messages in flight must stay alive.
            self._observer = None

    def resume(self, worker: Worker, rung: int) -> None:
        """Change to the rung of a checkpoint that is about to be loaded. Collective."""
        if self._observer is not None and self._observer.messages:
            self._observer.wait_for_reports()
        running = self.plan, self.rung, self.name
        self.take_rung(rung)
        try:
            switch_plan(worker, prepare_plan(self.plan, worker), keeps_unsent=False)
        except RelaxError:
            self.plan, self.rung, self.name = running
            raise
        self._observe_new_plan(worker)
        self.explain(f"the run goes on with {self.name}, since its checkpoint was saved with this plan", again=True)

    def follow_restart(self, worker: Worker) -> None:
        """Observe the steps anew after the plan has restarted with other optimizers."""
        if self._observer is not None and self._observer.messages:
            self._observer.wait_for_reports()
        self._observe_new_plan(worker)

    def _observe_new_plan(self, worker: Worker, tolerated_slowdown: float = 1.0) -> None:
        with unfrozen(worker.runner.checked.parameters.tensors):
            self._observe(worker)
        if self._observer is not None:
            self._observer.tolerated = max(NOTABLE_FACTOR, tolerated_slowdown)
        gc.collect()  # Reference cycles hold the buffers of the old plan.

    def before_step(self, has_closure: bool = False) -> None:
        """Called before each forward pass that records gradients, and before each step with a closure."""
        if self._observer is None or (worker := self._observer.worker).runner.is_stopped:
            return
        if worker.has_uneven_loops:  # A worker without batches would send no reports.
            self.explain("the plan no longer changes, since the script uses join() or paced()", self.chooses)
            self.stop()
        elif self._observer.begin_step(has_closure):
            switch = self._observer.read_reports()
            if switch is None and self._observer is not None:  # A failed inquiry stops the observer.
                self._observer.send_report()
                switch = self._observer.read_reports() if self._observer.reads_at_once else None
            if switch is not None and self._try_switch(self._observer, switch):
                self.before_step(has_closure)  # This step is the first one of the new plan.

    def _try_switch(self, observer: _Observer, switch: Switch) -> bool:
        """Switch to the new plan, and return whether that has succeeded.

        If the new plan can't be connected on any one worker, all workers keep the old plan and rule the rung out.
        """
        answer, plan, prepared = switch
        try:
            switch_plan(observer.worker, prepared, keeps_unsent=True)
        except SwitchError as error:
            if self.writes_log:
                logger.warning("the run stays with %s, and %s is ruled out: %s", self.name, answer.name, error.message)
        else:
            self.plan, self.rung, self.name = plan, answer.rung, answer.name
            observer.explain_choice(answer, f"the run switches to {answer.name}: {answer.description}")
            self._observe_new_plan(observer.worker, TOLERATED_ERROR * answer.slowdown)
            return True
        self.ruled_out += (answer.rung,)
        observer.drop_inquiry()
        gc.collect()  # Reference cycles hold the buffers of the plan that has failed.
        return False

    def explain(self, line: str, applies: bool = True, again: bool = False) -> None:
        """Log `line` if it `applies`. Once a run has logged a line, further lines need `again`."""
        if applies and (again or not self.has_explained):
            self.has_explained = True
            if self.writes_log:
                logger.info("%s", line)


class _Observer:
    """Measures the steps of one plan, exchanges the reports, and decides when the chooser must switch."""

    def __init__(self, chooser: Chooser, worker: Worker) -> None:
        self._chooser = chooser
        self.worker = worker
        self._span = span_of(worker.runner.scheduled.manifest, worker.runner.scheduled.schedule.workers)
        self.timer = StepTimer(worker)
        self.habits = HabitFinder(worker)
        self.memory = MemoryMeter(worker)
        self._step = -1
        self._next_span = 0
        self._next_report = 1
        self.messages: list[dist.Work] = []
        self._reports = torch.empty(0, device="cpu")  # a row for each worker
        self.tolerated = NOTABLE_FACTOR
        """No other plan is considered while a step takes at most this many times as long as its computing."""
        self._last_fast_time = 0.0
        self.reads_at_once = False
        self._habit: ScriptHabit | None = None
        self._inquiry: Inquiry | None = None
        self._switch: Switch | None = None
        self._refusal = ""  # why this process can't run the plan of its inquiry's answer

    def begin_step(self, has_closure: bool) -> bool:
        """Note a forward pass or a step with a closure, and return whether it begins a span."""
        worker = self.worker
        if worker.phase in PAUSED or not (has_closure or may_train_in_this_mode(worker)):
            return False  # One worker may evaluate alone.
        worker.finish_skipped_step()
        if worker.runner.steps != self._step:
            self._step = worker.runner.steps
            self.habits.begin_step()
        if begins_span := self._step >= self._next_span:
            self._next_span = (self._step // self._span + 1) * self._span
            self.timer.end_sample(self._step)
        return begins_span

    def send_report(self) -> None:
        if self._step < self._next_report or not (samples := self.timer.samples()):
            return
        worker, chooser = self.worker, self._chooser
        answer = None if self._inquiry is None else self._inquiry.answer
        if answer and chooser.chooses and answer.rung != chooser.rung and not (self._switch or self._refusal):
            self._load_answer(answer)
        groups = worker.runner.connection.groups
        report = StepReport(
            samples=samples,
            passes=1 + chooser.local_passes / self._step,
            elapsed=time.monotonic() - chooser.started,
            latency=groups.latency,
            spare_memory=self.memory.spare_bytes(),
            limit=chooser.limit,
            habit=self.habits.habit,
            answered_rung=answer.rung if answer and self.habits.has_seen_enough_steps else None,
            predicted_slowdown=answer.slowdown if answer else 1.0,
            refuses_answer=bool(self._refusal),
        )
        of_shards = gather_over_replica(report, worker.runner.checked.parameters)  # All shards must decide alike.
        own = bytearray(msgspec.json.encode(of_shards).ljust(REPORT_BYTES * len(of_shards)))
        self._reports = torch.frombuffer(own, dtype=torch.uint8).repeat(groups.workers, 1)
        # With local steps, a faster worker may have ended already. If it has failed, the next exchange says so.
        with suppress(CollectiveError):
            self.messages = groups.start_gather(self._reports, REPORT_TAG)

    def _load_answer(self, answer: BestRung) -> None:
        """Load the plan of an answer, and run the checks of attach. This sets either `_switch` or `_refusal`."""
        try:
            if not answer.error:
                plan = open_plan(Path(answer.folder))
                self._switch = answer, plan, prepare_plan(plan, self.worker)
            self._refusal = answer.error
        except Exception as error:  # noqa: BLE001 - the running plan is healthy, so no error of another plan ends it
            self._refusal = reason_of(error)

    def wait_for_reports(self) -> list[StepReport]:
        with self.worker.runner.collective():
            while self.messages:
                self.worker.runner.connection.groups.collective(self.messages.pop, sent=0)
        rows = (msgspec.json.decode(row.tobytes(), type=list[StepReport]) for row in self._reports.numpy())
        return [report for row in rows for report in row]

    def read_reports(self) -> Switch | None:
        """Act on the reports that were sent last. Return the switch, if all processes must make it now."""
        if not self.messages:
            return None
        chooser, reports = self._chooser, self.wait_for_reports()
        chooser.take_lowest_limit([report.limit for report in reports if report.limit is not None])
        computing, waiting = typical_step(reports)
        count, elapsed = len(reports[0].samples), reports[0].elapsed
        if (habit := next((report.habit for report in reports if report.habit), None)) != self._habit:
            self._habit = habit
            self.tolerated = NOTABLE_FACTOR
            self.drop_inquiry()
        slowdown = 1 + waiting / computing
        is_first_rung = chooser.chooses and chooser.rung == 0
        self.reads_at_once = is_first_rung and waiting > LONG_WAIT and slowdown > self.tolerated
        if count < (SAMPLES if waiting < computing else SAMPLES_TO_ASK):
            return None
        if slowdown <= self.tolerated:
            self._last_fast_time = elapsed
            self.drop_inquiry()
            chooser.explain(f"{_measured(computing, waiting)}, so the run stays with {FIRST_RUNG}", is_first_rung)
        elif not chooser.chooses:
            is_due = elapsed >= SECONDS_BEFORE_ADVICE and slowdown >= NOTABLE_FACTOR
            if is_due and chooser.writes_log and not chooser.has_explained:
                self._advise(reports, slowdown)
        elif self._inquiry is None:
            self._ask(reports)
        elif all(r.answered_rung is not None for r in reports) and self._decide(reports, computing + waiting):
            assert self._switch is not None
            answer, plan, prepared = self._switch
            return msgspec.structs.replace(answer, slowdown=reports[0].predicted_slowdown), plan, prepared
        if (self._inquiry is None or not chooser.chooses) and count == SAMPLES:
            # No decision is pending, so report less often, and even less often if a report goes to many processes.
            pause = int(SECONDS_BETWEEN_REPORTS / (computing + waiting))
            self._next_report = self._step + max(SAMPLES, len(reports), pause)
        return None

    def drop_inquiry(self) -> None:
        """End the process of the inquiry, and forget its answer."""
        self._inquiry, self._switch, self._refusal = None, None, ""

    def _ask(self, reports: list[StepReport], also_ruled_out: tuple[int, ...] = ()) -> None:
        chooser, checked, hosts = self._chooser, self.worker.runner.checked, self.worker.runner.scheduled.hosts
        computing, waiting = typical_step(reports)
        groups = [(optimizer, group) for optimizer in checked.training.optimizers for group in optimizer.param_groups]
        gpus = [torch.cuda.get_device_capability(checked.device)] if checked.device.type == "cuda" else []
        question = Question(
            manifest=checked.compiled,
            rung=chooser.rung if chooser.chooses else None,
            limit=chooser.limit,
            parameters=tuple(checked.parameters.parameters),
            device=checked.parameters.device.type,
            offloads=self.worker.options.offload,
            hosts=hosts.count,
            per_host=math.ceil(len(hosts.by_rank) / hosts.count),
            computing=computing,
            waiting=waiting,
            passes=reports[0].passes,
            latency=max(report.latency for report in reports),
            spare_memory=min((r.spare_memory for r in reports if r.spare_memory is not None), default=None),
            allows_programs=self._habit is None,
            has_momentum=not momentum_warnings(groups),
            ruled_out=(*chooser.ruled_out, *also_ruled_out),
            architectures=tuple(f"sm_{major}{minor}" for major, minor in gpus),
        )
        self.drop_inquiry()  # ends the old process before the new one starts
        self._inquiry = Inquiry(question)

    def _decide(self, reports: list[StepReport], step: float) -> bool:
        """Stay, ask again, or return True for a switch. Called when the inquiries of all processes have an answer."""
        assert self._inquiry is not None and self._inquiry.answer is not None
        chooser, answer = self._chooser, self._inquiry.answer
        patience = min(PATIENCE_SHARE * self._last_fast_time, LONGEST_PATIENCE)
        if FAILED in (rungs := {report.answered_rung or 0 for report in reports}):
            reason = answer.error or "another worker has failed to predict the plans"
            if answer.error or chooser.writes_log:
                logger.warning("the run stays with %s, since no plan could be chosen: %s", chooser.name, reason)
            chooser.stop()
        elif len(rungs) > 1:  # Two rungs are nearly equal in the processes' predictions, so prefer the more exact one.
            self._ask(reports, also_ruled_out=(*self._inquiry.question.ruled_out, max(rungs)))
        elif any(refusals := [report.refuses_answer for report in reports]):
            shard, shards = shard_of(self.worker.runner.checked.parameters)
            if refusals.index(True) == self.worker.runner.scheduled.hosts.rank * shards + shard:
                logger.warning("%s is ruled out: %s", answer.name, self._refusal)
            self._chooser.ruled_out += (answer.rung,)
            self._ask(reports)
        elif answer.rung == chooser.rung:
            self.tolerated = NOTABLE_FACTOR * self._inquiry.question.slowdown
            self.explain_choice(answer, f"the run stays with {answer.name}, since no allowed plan is clearly faster")
            self.drop_inquiry()
        elif NOTABLE_FACTOR * step < self._inquiry.question.computing + self._inquiry.question.waiting:
            self._ask(reports)  # The steps have become faster since the question, so its answer is stale.
        elif len(reports[0].samples) >= SAMPLES_TO_SWITCH and reports[0].elapsed >= self._last_fast_time + patience:
            return True
        return False

    def _advise(self, reports: list[StepReport], slowdown: float) -> None:
        """Log a better spec than the given spec. Only the process that writes the log starts an inquiry for this."""
        if self._inquiry is None:
            self._ask(reports)
        elif (answer := self._inquiry.answer) is not None:
            advice = f"`{answer.option}` is predicted to reach a loss {answer.gain:.1f} times as fast"
            line = f"{self._describe_link(answer)}. {advice}: {answer.description}{_alone_note(answer)}"
            self._chooser.explain(line, applies=answer.gain > NOTABLE_FACTOR)
            self.tolerated = NOTABLE_FACTOR * slowdown
            self.drop_inquiry()

    def _describe_link(self, answer: BestRung) -> str:
        assert self._inquiry is not None
        question, iteration = self._inquiry.question, self.worker.progress.iterations
        link = f"a link of about {format_rate(answer.rate)}" if answer.rate < FASTEST_LINK else "a link"
        measured = _measured(question.computing, question.waiting)
        return f"iteration {iteration}: {measured} on {link} with a latency of {format_seconds(question.latency)}"

    def explain_choice(self, answer: BestRung, decision: str) -> None:
        """Log the measurement and the decision. Only once in a run, also log a much faster rung beyond the limit."""
        from relaxc.planner import ladder

        chooser, measurement = self._chooser, self._describe_link(answer)
        if self._habit and chooser.allows(ladder.shipped().limit() + 1):
            measurement += f". Plans with a delay or local steps are ruled out, since {self._habit}"
        chooser.explain(measurement, again=True)
        chooser.explain(f"{decision}. `{answer.option}` repeats this choice{_alone_note(answer)}", again=True)
        if answer.offer and not chooser.has_offered:
            chooser.has_offered = True
            chooser.explain(answer.offer, again=True)


def _limit_of(*values: str | None) -> int:
    """Return the lowest limit among the values of `up_to` that were given, or else the default limit."""
    from relaxc.planner import ladder

    try:
        given = [ladder.shipped().limit(up_to) for up_to in values if up_to is not None]
    except ValueError as error:
        raise ModelError("RX0457", f"`up_to` of relaxc.DistributedDataParallel is invalid: {error}") from None
    return min(given, default=ladder.shipped().limit())


def _allow_help(name: str) -> str:
    return (
        f'allow the plan with `relaxc run --up-to {name}`, or with relaxc.DistributedDataParallel(..., up_to="{name}")'
    )


def _measured(computing: float, waiting: float) -> str:
    return f"a step computes for {format_seconds(computing)} and waits for {format_seconds(waiting)}"


def _alone_note(answer: BestRung) -> str:
    return ". One machine alone would probably reach a loss sooner" if answer.alone_is_faster else ""


def span_of(manifest: Manifest, workers: int) -> int:
    """Return the steps of a span: one period of the plan, plus its staleness rounded up to whole periods."""
    period = max((p for body in manifest.bodies if body.program for p in periods(body.program, workers)), default=1)
    return period * (1 + math.ceil(max(body.staleness for body in manifest.bodies) / period))
