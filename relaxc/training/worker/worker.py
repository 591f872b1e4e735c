"""One model's part in a run: the events of its training loop, and the restart of its plan.

A `Worker` knows where the loop is, and lasts from attach to detach. Its `PlanRunner` does the plan's part of each
event, and lasts as long as the other workers stay the same. Each change ends with `restart`:

    the script has loaded other weights   restart(None)
    the script has loaded a checkpoint    restart(saved)
    the run has other workers             state = stop_for_other_workers(); restart(state, plan)

The membership decides on the last change. A `Worker` knows the membership only as a `Recovery`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch

from relaxc.errors import ExchangeError
from relaxc.training.attach_results import ConnectedPlan
from relaxc.training.comm.deadlock import LoopEvent
from relaxc.training.runner.misuse import Closure
from relaxc.training.runner.plan_runner import PlanRunner
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.state.state import Progress, State
from relaxc.training.worker.metrics import RunMetrics
from relaxc.training.worker.phase import LOOP_PHASES, Phase, SyncSwitch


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

    1. `before_pass`: before a forward that records gradients.
    2. `after_backward`: at the end of backward(), when the exchanged gradients are in `.grad`.
    3. `before_step` and `after_step`: around optimizer.step(). `skip_step` replaces both if the step is skipped.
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
        self.runner = PlanRunner(plan, options, state)
        self.metrics = RunMetrics(self.runner)
        self.phase = Phase.BETWEEN
        self.sync = SyncSwitch(plan.connection.reducer)
        self.trains_in_train_mode = False
        """Whether the model was in train() mode in the last backward pass."""
        self.has_loaded_weights = False
        """Whether `load_state_dict` of the model has written a trained parameter since the last pass."""
        self.has_loaded_plan_state = False
        """Whether `AttachedPlan.load_state_dict` ran since the last pass. Its state overrides an optimizer's."""
        self._hooks: Hooks | None = hooks
        """None after the detach."""
        try:
            self._start()
        except BaseException:
            self.runner.stop()
            hooks.remove()
            raise

    # --- the state

    def stop_for_other_workers(self) -> State:
        """Give up the exchanges in flight, and return the state for a `restart` with other workers."""
        return self.runner.take_dropped()

    def restart(self, state: State | None, plan: ConnectedPlan | None = None) -> None:
        """Continue from `state`, or start anew from the weights in the model.

        All workers must restart together, unless the plan only compresses gradients and starts anew.

        Args:
            state: A result of `stop_for_other_workers`, or a saved state. Without `plan`, it must fit the running plan.
            plan: The same plan, connected with other workers. Without it, the runner keeps its buffers.
        """
        if plan is None:
            self.runner.replace_state(state)
        else:
            with torch.inference_mode(False):  # training can't write to tensors of inference mode
                old, self.runner = self.runner, PlanRunner(plan, self.options, state)
                self.metrics.carry_over(old, keeps_state=True)
                self._start()
        self.training.drop_gathered_weights()
        self._end_pass()

    def _start(self) -> None:
        assert self._hooks is not None
        self.sync.connect(self.runner.connection.reducer)
        self._hooks.connect(self)
        self.runner.start()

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
            self.runner.drain(applies_received_rounds=not self.has_loaded_weights)
            if self.recovery is not None:
                self.recovery.finish(self)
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

    def before_pass(self) -> None:
        """Enter the phase TRAINING."""
        if self.phase is Phase.BETWEEN or self.phase is Phase.OPEN:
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
        self.before_pass()  # a loop may compute its loss without a forward
        self.trains_in_train_mode = self.training.model.training
        runner.connection.failures.loop.reach(self.progress.iterations, LoopEvent.BACKWARD)
        runner.after_backward(is_shadow=self.phase is Phase.SHADOWING, expects_step=self.phase is Phase.TRAINING)

    def _end_pass(self) -> None:
        """Let the next training pass count as the first one since a step."""
        if self.phase is Phase.TRAINING:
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

    def count_step_of_new_optimizer(self) -> None:
        """Count the step of an optimizer that is newer than the chosen plan, which doesn't follow it."""
        last = len(self.training.optimizers) - 1
        self.runner.attempt(self.runner.skip_step, last, self.progress.iterations)
        self._finish_step(last)

    def finish_skipped_step(self) -> None:
        """If the loop has dropped the gradients of a backward pass without any step, do the plan's part of the step."""
        if self.phase is Phase.TRAINING and self.runner.passes.has_skipped():
            self._skip_all_steps()

    def skip_open_step(self) -> None:
        """Before a restart, skip the step that has not followed the last pass. Other workers may have made it."""
        if self.runner.passes.awaits_step:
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
            return
        if self.phase in LOOP_PHASES:
            self.phase = Phase.BETWEEN
        if runner.is_void:
            runner.programs.end_interrupted_steps()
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

    @contextmanager
    def within(self, phase: Phase) -> Iterator[None]:
        """Stay in `phase` during the block, and then return to the current phase."""
        before = self.phase
        self.phase = phase
        try:
            yield
        finally:
            self.phase = before
