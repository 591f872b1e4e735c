"""One model's part in a run: the events of its training loop, and the restart of its plan.

A `Worker` knows where the loop is, and lasts from attach to detach. Its `PlanRunner` does the plan's part of each
event, and lasts as long as the plan and the other workers stay the same. Each change ends with `restart`:

    the script has loaded other weights   restart(None)
    the script has loaded a checkpoint    restart(saved)
    the script has a new optimizer        plan = connect_plan(...); restart(take(InFlight.KEEP or FINISH), plan)
    the run takes another plan            plan = connect_plan(...); restart(take(InFlight.FINISH), plan)
    the run has other workers             state = take(InFlight.DROP); restart(state, plan)

The choice and the membership decide on the last two changes. A `Worker` knows only the membership, as a `Recovery`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Protocol

import torch

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.training.attach_results import CheckedModel, ConnectedPlan, ScheduledPlan
from relaxc.training.comm.deadlock import LoopEvent
from relaxc.training.model.parameters import is_first_process
from relaxc.training.runner.misuse import Closure
from relaxc.training.runner.plan_runner import PlanRunner
from relaxc.training.runner.writes import Write
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.setup.next_plan import connect_next_plan
from relaxc.training.state.loading import drop_own_updates
from relaxc.training.state.state import InFlight, Progress, State
from relaxc.training.worker.metrics import RunMetrics
from relaxc.training.worker.pace import PacedIteration
from relaxc.training.worker.phase import AWAITING_STEP, LOOP_PHASES, PAUSED, Phase, SyncSwitch


class Hooks(Protocol):
    """Turns the calls of the script into the events of a worker. hooks.py has the implementation."""

    def connect(self, worker: Worker) -> None:
        """Register the hooks that the worker's runner needs. Called before each runner starts."""

    def remove(self) -> None: ...


class Recovery(Protocol):
    """A layer that lets the run go on when another worker is lost.

    With such a layer, a lost worker makes the current step *void* instead of raising an error: its remaining events do
    nothing, and the optimizer gets no gradients. The layer then restarts the plan with other workers.
    """

    def between_steps(self, worker: Worker) -> None:
        """Before an iteration's first training pass. The layer may restart the plan only here and in `finish`."""

    def agree(self, worker: Worker) -> None:
        """Make the step void on all processes of this worker, or on none. Called before a forward and an update."""

    def before_step(self, worker: Worker, has_closure: bool) -> None:
        """Before the plan's part of a step that is made or skipped."""

    def after_update(self, worker: Worker) -> None:
        """After the optimizer's update, and before the plan sends anything that depends on it."""

    def after_step(self, worker: Worker, number: int) -> None:
        """After the step of optimizer `number`, also if it was skipped or void."""

    def before_detach(self) -> None:
        """Before the worker waits for its last exchanges."""

    def finish(self, worker: Worker) -> None:
        """After the last exchanges. The layer may still restart the plan, to hand its state to other workers."""

    def close(self) -> None:
        """At the end of a detach, also after an error."""


class Worker:
    """Follows the training loop of one model. In an ordinary iteration, the hooks call these events:

    1. `before_pass`: before a forward that records gradients. A plan restarts now if the script has loaded weights.
    2. `after_backward`: at the end of backward(), when the exchanged gradients are in `.grad`.
    3. `before_step` and `after_step`: around optimizer.step(). `skip_step` replaces both if the step is skipped.

    From a step until the next training pass, the model holds the spec's result. Code of relaxc that needs the own
    weights in this time runs within `own_weights`.
    """

    def __init__(
        self,
        plan: ConnectedPlan,
        options: AttachOptions,
        hooks: Hooks,
        progress: Progress,
        state: State | None = None,
        recovery: Recovery | None = None,
    ) -> None:
        """Start `plan` from `state`, or else from the weights in the model."""
        self.training = plan.checked.training
        self.options = options
        self.progress = progress
        self.recovery = recovery
        self.on_give_up: Callable[[str], None] | None = None
        """If it is set, an error in a hook only ends the plan (guard.py), and this function gets the cause."""
        self.rung: int | None = None
        """The rung of a plan that the run has chosen. A saved state names it, so a resumed run takes the same plan."""
        self.runner = PlanRunner(plan, options, state, is_new=not progress.iterations)
        self.metrics = RunMetrics(self.runner)
        self.phase = Phase.BETWEEN
        self.sync = SyncSwitch(plan.connection.reducer)
        self.paced: PacedIteration | None = None
        """The current iteration, within a paced loop."""
        self.has_uneven_loops = False
        """Whether the script has used join() or paced()."""
        self.trains_in_train_mode = False
        """Whether the model was in train() mode in the last backward pass."""
        self.has_loaded_state_dict = False
        """Whether `AttachedPlan.load_state_dict` ran since the last pass. Its state overrides an optimizer's."""
        self._hooks: Hooks | None = hooks
        """None after the detach."""
        try:
            self._start(has_new_group=True)
            if progress.iterations:  # The run has trained before, so the model must hold its result.
                self.runner.programs.show_result()
        except BaseException:
            self.runner.stop()
            hooks.remove()
            raise

    # --- the state

    def take(self, in_flight: InFlight) -> State:
        """Return the state of the plan, between two steps. After FINISH or DROP, the plan needs a `restart`."""
        if in_flight is not InFlight.KEEP:
            self.handle_writes()
        return self.runner.take(in_flight)

    @torch.inference_mode(False)  # training can't write to tensors of inference mode
    def connect_plan(self, checked: CheckedModel, scheduled: ScheduledPlan) -> ConnectedPlan:
        """Connect another plan over the same connections, for `restart`. All workers call it between the same steps.

        Raises:
            SwitchError: (RX0601) The new plan could not be connected on some worker. The old plan goes on.
        """
        self.handle_writes()
        self.runner.drain()
        connection = connect_next_plan(checked, scheduled, self.options, self.runner.connection)
        return ConnectedPlan(checked, scheduled, connection)

    def restart(self, state: State | None, plan: ConnectedPlan | None = None, in_backward: bool = False) -> None:
        """Continue from `state`, or start anew from the weights in the model.

        Args:
            state: A result of `take`, or a saved state. Without `plan`, it must fit the running plan.
            plan: Another plan, or the same plan with other workers or optimizers. Without it, the runner keeps its
                buffers, and all workers need to restart together only if `can_restart_alone` is False for the plan.
            in_backward: Whether a backward pass with the new weights has already sent its gradients.
        """
        if plan is None:
            self.runner.replace_state(state, in_backward)
            if state is not None:
                self._end_pass()
            return
        old = self.runner
        has_new_group = plan.connection.failures is not old.connection.failures
        with torch.inference_mode(False):
            if state is None:
                old.programs.show_result()
            self.runner = PlanRunner(plan, self.options, state, is_new=not self.progress.iterations)
            self.training = plan.checked.training
            old.stop(keeps_group=not has_new_group)
            self.metrics.carry_over(old, has_new_group)
            if not has_new_group:
                self.runner.consensus.expect_different_buffers()
            self._end_pass()
            self._start(has_new_group)

    def _start(self, has_new_group: bool) -> None:
        assert self._hooks is not None
        self.sync.connect(self.runner.connection.reducer)
        self._hooks.connect(self)
        self.runner.start(has_new_group)

    def handle_writes(self, in_backward: bool = False, is_pass: bool = False) -> None:
        """React to the script's writes to the weights. `is_pass` says that a training pass begins.

        A load restarts the plan, a reload of the result drops this worker's unsent updates, and an edit is kept.
        """
        runner = self.runner
        write = runner.attempt(runner.writes.classify, self.phase in AWAITING_STEP)
        if write is Write.LOAD:
            self._log("the plan restarts from weights that the script has written")
            runner.attempt(self.restart, None, None, in_backward)
        elif runner.writes.calls:
            if write is Write.RELOAD and drop_own_updates(runner.connection):
                self._log("the script has loaded the result again, so its unsent updates are dropped")
                runner.skips.forget()
            runner.programs.accept_weights()
        runner.writes.settled(is_pass)

    def _log(self, event: str) -> None:
        is_first = is_first_process(self.runner.connection.groups.rank, self.runner.checked.parameters)
        level = logging.INFO if is_first else logging.DEBUG
        logger.log(level, "iteration %d: %s", self.progress.iterations, event)

    def detach(self) -> None:
        """See AttachedPlan.detach."""
        if self._hooks is None:
            return
        try:
            if self.runner.is_stopped or self.runner.connection.failures.cause:  # a restart or the plan has failed
                return
            self.finish_skipped_step()
            if self.recovery is not None:
                self.recovery.before_detach()
            self.runner.drain()
            if self.recovery is not None:
                self.recovery.finish(self)
            if self.runner.leave_result():
                self.metrics.warn_of_old_result(self.runner, self.progress.iterations)
        finally:
            self.close()

    def close(self) -> None:
        """End the threads and remove the hooks, without waiting for other workers. The weights stay as they are."""
        if self._hooks is None:
            return
        self.runner.close()
        self._hooks.remove()
        self._hooks = None
        if self.recovery is not None:
            self.recovery.close()

    # --- passes

    def between_steps(self) -> None:
        """Let the recovery restart the plan, if a training pass is about to begin an iteration."""
        if self.recovery is None:
            return
        self.finish_skipped_step()
        if self.phase is Phase.BETWEEN and torch.is_grad_enabled():
            self.recovery.between_steps(self)
            self.phase = Phase.OPEN

    def before_pass(self, whole: bool = True, in_backward: bool = False) -> None:
        """Handle loaded weights, and enter the phase TRAINING. `whole` is True for a forward of the whole model."""
        is_first = self.phase is Phase.BETWEEN or self.phase is Phase.OPEN
        if self.phase not in PAUSED and (is_first or whole or self.runner.writes.calls):
            self.handle_writes(in_backward, is_pass=True)
        if is_first:
            self.phase = Phase.TRAINING
            self.runner.connection.failures.loop.reach(self.progress.iterations, LoopEvent.FORWARD)
            self.runner.checks.before_first_pass()

    def after_backward(self) -> None:
        """At the end of each backward pass outside no_sync(), unless the step is void."""
        runner = self.runner
        self.sync.after_backward()
        if runner.host_processes is not None:
            runner.host_processes.end_pass()
        if runner.passes.has_skipped_late:
            self._skip_all_steps()
        self.before_pass(whole=False, in_backward=True)  # a loop may compute its loss without a forward
        self.trains_in_train_mode = self.training.model.training
        runner.connection.failures.loop.reach(self.progress.iterations, LoopEvent.BACKWARD)
        runner.after_backward(
            is_shadow=self.phase is Phase.SHADOWING, is_paced=bool(self.paced), expects_step=self.phase in AWAITING_STEP
        )

    def _end_pass(self) -> None:
        """Let the next training pass count as the first one since a step."""
        if self.phase in AWAITING_STEP:
            self.phase = Phase.OPEN

    # --- steps

    def before_step(self, number: int, closure: Closure | None) -> Closure | None:
        """Before the update of optimizer `number`. Return the closure that the step must call instead of `closure`."""
        if self.phase is Phase.CONSENSUS:
            raise ExchangeError(
                "RX0617",
                "optimizer.step() within relaxed.consensus(), which restores the weights at its end",
                "train outside of it",
            )
        if self.recovery is not None:
            self.recovery.before_step(self, closure is not None)
        runner = self.runner
        has_run: Closure | None = runner.attempt(runner.begin_step, number, closure)
        runner.connection.failures.loop.reach(self.progress.iterations, LoopEvent.STEP)
        runs_later = closure is not None and has_run is None
        if not runs_later:
            if self.phase not in PAUSED and runner.has_load_before_step(number):
                self.handle_writes()
            runner.attempt(runner.before_update, number)
        if self.recovery is not None:
            self.recovery.agree(self)
        runner.checks.before_update(number)
        if closure is not None and runs_later:
            return self._with_update_after(number, closure)
        runner.hide_gradients(number)
        return has_run

    def _with_update_after(self, number: int, closure: Closure) -> Closure:
        """Wrap a closure that calls backward() inside the step, so that the plan's part follows each call."""

        def run() -> Any:
            self.runner.passes.unhide(number)
            if self.phase in AWAITING_STEP:
                self.runner.writes.accept()  # LBFGS changes the weights between two calls
            loss = closure()
            self.runner.attempt(self.runner.before_update, number)
            self.runner.hide_gradients(number)
            self.runner.passes.stepped(number)  # the optimizer uses the gradients of each call
            return loss

        return run

    def after_step(self, number: int) -> None:
        """After the update of optimizer `number`."""
        self.runner.passes.unhide(number)
        if self.recovery is not None:
            self.recovery.after_update(self)
        self._end_pass()
        self.runner.attempt(self.runner.after_update, number, self.progress.iterations)
        self._finish_step(number)

    def skip_step(self, number: int) -> None:
        """Called instead of `before_step` and `after_step` if a GradScaler or the loop skips the step."""
        if self.recovery is not None:
            self.recovery.before_step(self, has_closure=False)
        self._end_pass()
        self.runner.connection.failures.loop.skip(self.progress.iterations)
        self.runner.attempt(self.runner.skip_step, number, self.progress.iterations)
        if self.recovery is None or self.phase is not Phase.BETWEEN:  # all workers must count the same iterations
            self._finish_step(number)

    def finish_skipped_step(self) -> None:
        """If the loop has dropped the gradients of a backward pass without any step, do the plan's part of the step."""
        if self.phase in AWAITING_STEP and self.runner.passes.has_skipped():
            self.handle_writes()  # else the programs would take loaded weights for this worker's update
            self._skip_all_steps()

    def _skip_all_steps(self) -> None:
        for number in range(len(self.training.optimizers)):
            self.skip_step(number)

    def _finish_step(self, number: int) -> None:
        """End the iteration after the step of the last optimizer. A void iteration doesn't count."""
        runner = self.runner
        if self.recovery is not None:
            self.recovery.after_step(self, number)
        runner.passes.expect_no_step()
        if number < len(self.training.optimizers) - 1:
            self.progress.open_steps += 1
            return
        self.progress.open_steps = 0
        if self.phase in LOOP_PHASES:
            self.phase = Phase.BETWEEN
        if runner.is_void:
            runner.programs.show_result()
        else:
            self.progress.iterations += 1
            runner.connection.failures.loop.reach(self.progress.iterations, LoopEvent.NONE)
            runner.count_iteration()
            self.metrics.log_if_due(runner, self.progress.iterations)

    @property
    def is_void(self) -> bool:
        """Whether this worker has given up its exchanges with the present workers, until the next restart."""
        return self.runner.is_void

    def void_step(self, reason: str) -> None:
        """Give up all exchanges with the present workers. Only a `Recovery` may call it, since it must restart."""
        self.runner.connection.failures.void_step(reason)
        self.runner.connection.reducer.enabled = False  # backward() goes on without exchanges

    # --- the weights between two steps

    def complete(self) -> None:
        """Finish a step that an error has interrupted, and show the result if it is due."""
        self.runner.attempt(self.runner.programs.complete)
        if self.phase not in PAUSED:
            self.runner.writes.sample.renew()

    @contextmanager
    def own_weights(self, keep_replicated: bool = False) -> Iterator[None]:
        """Let relaxc itself read or replace this worker's own weights within the block, between two iterations."""
        self.finish_skipped_step()
        self.complete()
        # Weights that were loaded are this worker's own, unless the script is going to swap them out again.
        with nullcontext() if self.runner.writes.has_loaded else self.runner.programs.own_weights(keep_replicated):
            yield
        self.runner.writes.sample.renew()

    @contextmanager
    def within(self, phase: Phase) -> Iterator[None]:
        """Stay in `phase` during the block, and then return to the current phase."""
        before = self.phase
        self.phase = phase
        try:
            yield
        finally:
            self.phase = before
