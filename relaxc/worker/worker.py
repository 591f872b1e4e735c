"""`Worker` runs a plan on one worker's tensors. relaxc/attach/ turns the calls of a script into its calls.

    worker.ready(parameter, gradient)    sends each bucket that is now complete
    worker.finish()                      the gradients now hold their means

These two calls run a default plan. A named spec also gets the other events of the loop, such as `begin`, `before_step`,
`after_step` and `skip_step`. ARCHITECTURE.md lists these events.

A `Worker` lasts from attach to detach. Each change of its state ends with `restart`:

    the script has loaded other weights   restart(None)
    the script has loaded a checkpoint    restart(saved)
    the run has other workers             state = stop_for_other_workers(); restart(state, plan)

The set of workers changes only in elastic training. A `Worker` knows the membership only as a `Recovery`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Protocol

import torch

from relaxc.base.log import logger
from relaxc.comm.collectives import checksum, count_user_calls
from relaxc.comm.deadlock import LoopEvent
from relaxc.comm.failure_detector import own_socket
from relaxc.errors import ExchangeError
from relaxc.model.parameters import Gradients, is_first_process
from relaxc.model.training_objects import TrainingObjects
from relaxc.worker.backward import BackwardPass
from relaxc.worker.bucket_order import OBSERVED_STEP, connect_again, lacks_order, schedule_in_order
from relaxc.worker.checks.loop_checks import LoopChecks
from relaxc.worker.connection import CheckedModel, ConnectedPlan, Connection, ScheduledPlan
from relaxc.worker.consensus import Consensus
from relaxc.worker.execution.plan_programs import PlanPrograms
from relaxc.worker.metrics import RunMetrics
from relaxc.worker.passes import Passes
from relaxc.worker.replicated_gradients import ReplicatedGradients
from relaxc.worker.setup.checks import AttachOptions
from relaxc.worker.shared_skips import SharedSkips
from relaxc.worker.state.fitting import fit_state
from relaxc.worker.state.loading import load_state, reset_state
from relaxc.worker.state.state import Progress, State
from relaxc.worker.state.taking import free_device, take_dropped, take_kept


class Phase(Enum):
    """Where the training loop is. An ordinary loop goes through BETWEEN and TRAINING."""

    BETWEEN = auto()
    """The last optimizer has stepped, and no training pass has followed. Only now may the workers change."""
    OPEN = auto()
    """Within an iteration, but before its next training pass: for example, after the first of two optimizers."""
    TRAINING = auto()
    """A training pass has begun, and no step has followed."""
    CONSENSUS = auto()
    """Within consensus(), which has replaced the weights."""


@dataclass
class Loads:
    """The loads of the script since the last training pass."""

    weights: bool = False
    """Whether the model has loaded a trained parameter."""
    plan_state: bool = False
    """Whether `AttachedPlan.load_state_dict` has run. Its state overrides the state in an optimizer."""
    first_checksum: int | None = None
    """The checksum of the weights from which the plan's states have started. None from the first training pass on.

    It reveals a load that calls no hook, such as the load of torch.distributed.checkpoint, which writes in place.
    """


class Recovery(Protocol):
    """A layer that lets the run go on when another worker is lost.

    With such a layer, the loss of a worker *aborts* the current step instead of raising an error. The step's remaining
    calls do nothing, and the optimizer gets no gradients. The layer then restarts the plan with other workers.
    """

    def between_steps(self, worker: Worker) -> None:
        """Before an iteration's first training pass. The layer may restart the plan only here and in `finish`."""

    def agree(self, worker: Worker) -> None:
        """Abort the step on all processes of this worker, or on none."""

    def before_step(self, worker: Worker) -> None:
        """Before the plan's part of a step that is made or skipped."""

    def after_update(self, worker: Worker) -> None:
        """After the optimizer's update, and before the plan sends anything that depends on it."""

    def after_step(self, worker: Worker, index: int) -> None:
        """After the step of optimizer `index`, also if it was skipped or aborted."""

    def before_detach(self) -> None:
        """Before the worker waits for its last exchanges."""

    def finish(self, worker: Worker) -> None:
        """After the last exchanges. The layer may still restart the plan, to hand its state to other workers."""

    def close(self) -> None:
        """At the end of a detach, also after an error."""


class Worker:
    """A plan that is bound to the parameters of one process, and connected with the other workers.

    A plan that only compresses gradients needs no optimizer. Without one, `finish` ends each iteration.
    """

    def __init__(
        self,
        plan: ConnectedPlan,
        options: AttachOptions,
        progress: Progress,
        state: State | None = None,
        recovery: Recovery | None = None,
    ) -> None:
        """Start `plan` from `state`, or from the model's weights if `state` is None."""
        self.options = options
        self.progress = progress
        self.recovery = recovery
        self.phase = Phase.BETWEEN
        self.loads = Loads()
        self.on_close = ExitStack()
        """The functions that `close` calls. The adapters remove their hooks with them."""
        self.steps_until_reorder = OBSERVED_STEP if lacks_order(plan, options) else 0
        """Counts down to the step after which the buckets take the observed order. At 0 they keep their order."""
        self._start(plan, state)
        if state is None and any(program.starts_from_weights for program in self.scheduled.manifest.programs):
            self.loads.first_checksum = self.weights_checksum()
        self.metrics = RunMetrics(plan)
        if recovery is not None:
            self.on_close.callback(recovery.close)

    def _start(self, plan: ConnectedPlan, state: State | None) -> None:
        """Make the objects that last as long as the other workers stay the same, and start the threads."""
        checked, scheduled, connection = self.plan = plan
        training = checked.training
        with torch.no_grad():
            for programs in connection.programs.per_optimizer:
                programs.initialize()  # the weights may have changed since `connect`
        if state is not None:
            load_state(fit_state(state, connection), scheduled, connection)
        training.drop_gathered_weights()
        if training.optimizers and not scheduled.manifest.has_asynchronous_exchanges:  # The loops must stay in step.
            connection.failures.loop.count_calls = partial(count_user_calls, self.options.group, of_all=True)
        self.backward = BackwardPass(plan, self.options)
        self.passes = Passes(plan)
        self.checks = LoopChecks(plan, self.options)
        self.consensus = Consensus(training.model, scheduled, connection.host)
        self._skips = SharedSkips(len(training.optimizers), scheduled, connection)
        self._replicated = ReplicatedGradients(training, scheduled, connection)
        connection.start()

    @property
    def checked(self) -> CheckedModel:
        return self.plan.checked

    @property
    def scheduled(self) -> ScheduledPlan:
        return self.plan.scheduled

    @property
    def connection(self) -> Connection:
        return self.plan.connection

    @property
    def training(self) -> TrainingObjects:
        return self.plan.checked.training

    @property
    def programs(self) -> PlanPrograms:
        return self.plan.connection.programs

    def weights_checksum(self) -> int:
        """Return the checksum of the weights that this process holds."""
        return int(checksum(self.scheduled.parameters.local))

    # --- the calls of an ordinary step

    @torch.no_grad()
    def ready(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Take the gradient of a parameter, and send each bucket that is now complete.

        `gradient` has the shape of this process's part of `parameter`. It belongs to the plan until `finish` returns.
        """
        connection = self.connection
        if not self.backward.is_open:
            connection.attempt(self.backward.open)
        connection.attempt(self.backward.add, parameter, gradient)

    @torch.no_grad()
    def finish(self) -> Gradients:
        """End a backward pass. Each gradient that the plan exchanges in this pass then holds its mean.

        Returns:
            Each parameter whose result is not in the tensor that `ready` got, with this result. An example is a
            parameter that had no gradient.

        Raises:
            WorkerLost: (RX0603, RX0604) An exchange has failed, and the run has no membership.
        """
        if not self.backward.is_open:
            self.connection.attempt(self.backward.open)
        self.connection.attempt(self._finish_pass)
        if self.recovery is not None:
            self.recovery.agree(self)
        if self.is_step_aborted:
            return self._end_aborted_pass()
        created = self.backward.close()
        if not self.training.optimizers:
            self._end_iteration()
        return created

    def before_step(self, index: int, has_gradients: bool = True) -> None:
        """Run the plan's part before the update of optimizer `index`.

        `has_gradients` is False if the step itself runs the backward pass. That requires `not needs_gradients(index)`.
        """
        if self.phase is Phase.CONSENSUS:
            raise ExchangeError(
                "RX0617",
                "optimizer.step() within relaxed.consensus(), which restores the weights at its end",
                "train outside of it",
            )
        if self.recovery is not None:
            self.recovery.before_step(self)
        self.connection.attempt(self._before_update, index, has_gradients)
        if self.recovery is not None:
            self.recovery.agree(self)
        self.checks.before_update(index)
        programs = self.programs.for_optimizer(index)
        updated_by_programs = () if programs is None or self.is_step_aborted else programs.updated_by_programs
        self.passes.hide(index, self.connection.sources if self.is_step_aborted else updated_by_programs)

    def after_step(self, index: int) -> None:
        """Run the plan's part after the update of optimizer `index`. The weights are then complete."""
        self.passes.unhide(index)
        if self.recovery is not None:
            self.recovery.after_update(self)
        self._end_pass()
        self.connection.attempt(self._after_update, index)
        self._end_step(index)

    # --- passes

    def begin(self) -> None:
        """Start the iteration now, so that an exchange of the weights overlaps with the computation of the gradients.

        Without this call, the first gradient starts the iteration.
        """
        self._enter_training()
        if self.phase is not Phase.CONSENSUS:
            self.programs.start()

    def _enter_training(self) -> None:
        if self.phase is Phase.BETWEEN or self.phase is Phase.OPEN:
            self.phase = Phase.TRAINING
            self.loads.first_checksum = None
            self.connection.failures.loop.reach(self.progress.iterations, LoopEvent.FORWARD)
            self.checks.before_first_pass()

    def _finish_pass(self) -> None:
        gradients, programs = self.connection.gradients, self.programs
        self.backward.exchange()
        if self.passes.has_skipped_late():
            self._skip_all_steps()
        self._enter_training()
        self.connection.failures.loop.reach(self.progress.iterations, LoopEvent.BACKWARD)
        if programs:
            programs.backward_done(self.backward.optimizers(), gradients.scale)
        if self.training.scaler is not None:
            self._replicated.share_overflows(programs.waits_in_step)
        if not self.training.has_loss_scale:  # A GradScaler must lower its scale at once.
            self._skips.after_backward(self.passes.awaits_step)
        if self.phase is Phase.TRAINING:
            self.passes.after_backward(bool(gradients.buckets) or programs.has_backward_stage)

    def _end_aborted_pass(self) -> Gradients:
        """End an aborted pass. All parameters get zeros, since the shards may disagree on which ones have gradients."""
        for source in self.connection.sources:
            source.grad = torch.zeros_like(source.local) if source.grad is None else source.grad.zero_()
        return self.backward.close()

    def abandon_pass(self) -> None:
        """Forget a pass that an exception has ended. If it has sent a bucket, all later exchanges raise RX0612."""
        if self.backward.has_sent:
            self.connection.failures.report_interrupted(self.connection.gradients.passes)
        else:
            self.backward.close()

    def _end_pass(self) -> None:
        """Let the next training pass count as the first one since a step."""
        if self.phase is Phase.TRAINING:
            self.phase = Phase.OPEN

    # --- steps

    def needs_gradients(self, index: int) -> bool:
        """Whether the plan must see the gradients before the update of optimizer `index` begins."""
        return self.programs.for_optimizer(index) is not None or self._replicated.active or self.recovery is not None

    @torch.no_grad()
    def _before_update(self, index: int, has_gradients: bool) -> None:
        self.checks.steps[index].pre_step(has_gradients)
        self.passes.expect_no_step()
        programs = self.programs.for_optimizer(index)
        if programs is not None and self.backward.host_processes is not None:
            self.backward.host_processes.pre_step()
        self.connection.failures.loop.reach(self.progress.iterations, LoopEvent.STEP)
        if programs is not None or self._replicated.active:
            with self.passes.lending_gradients():
                self._replicated.pre_step(index)
                if programs is not None:
                    programs.pre_step()

    @torch.no_grad()
    def _after_update(self, index: int) -> None:
        self.consensus.last = None  # frees the average, which the step has made useless
        self.programs.allow_changes()
        self.checks.after_update(index)
        if (programs := self.programs.for_optimizer(index)) is not None:
            self._skips.end_step(index, self.progress.iterations, is_skipped=False)
            with self.passes.lending_gradients():
                programs.post_step()
        self.checks.end_step(index)

    def skip_step(self, index: int) -> None:
        """Run the plan's part of a step that a GradScaler or the loop skips, in place of both calls around a step."""
        if self.recovery is not None:
            self.recovery.before_step(self)
        self._end_pass()
        self.connection.failures.loop.skip(self.progress.iterations)
        self.connection.attempt(self._skip_update, index)
        if self.recovery is None or self.phase is not Phase.BETWEEN:  # all workers must count the same iterations
            self._end_step(index)

    @torch.no_grad()
    def _skip_update(self, index: int) -> None:
        """Run the programs of a skipped step, because the other workers wait for them."""
        self.checks.before_programs_end(index)
        if (programs := self.programs.for_optimizer(index)) is not None and programs.backwards:
            self._replicated.pre_step(index)
            self._skips.end_step(index, self.progress.iterations, is_skipped=True)
            programs.skip()
        self.checks.end_step(index)

    def finish_skipped_step(self) -> None:
        """If the loop has dropped the gradients of a backward pass without any step, do the plan's part of the step."""
        if self.phase is Phase.TRAINING and not self.backward.is_open and self.passes.has_skipped():
            self._skip_all_steps()

    def skip_open_step(self) -> None:
        """Before a restart, count a missing step after the last pass as skipped. Other workers may have stepped."""
        if self.passes.awaits_step:
            self._skip_all_steps()

    def _skip_all_steps(self) -> None:
        for index in range(len(self.training.optimizers)):
            self.skip_step(index)

    def _end_step(self, index: int) -> None:
        if self.recovery is not None:
            self.recovery.after_step(self, index)
        self.passes.expect_no_step()
        self.passes.passes_since_step = 0
        if index == len(self.training.optimizers) - 1:
            self._end_iteration()

    def _end_iteration(self) -> None:
        """Count an iteration, unless it is aborted."""
        if self.phase is not Phase.CONSENSUS:
            self.phase = Phase.BETWEEN
        if self.is_step_aborted:
            self.programs.end_interrupted_steps()
            return
        self.progress.iterations += 1
        own_socket().record_event(self.progress.iterations)
        self.connection.failures.loop.reach(self.progress.iterations, LoopEvent.NONE)
        self.checks.end_iteration()
        self.metrics.end_iteration(self.progress.iterations, self.checks.replicas.drift)
        if self.steps_until_reorder:
            self.steps_until_reorder -= 1
            if not self.steps_until_reorder and not self.backward.is_open:
                self._reorder_buckets()

    def _reorder_buckets(self) -> None:
        """Continue with buckets in the order of the last pass. The state is saved and loaded, so no result changes."""
        if (scheduled := schedule_in_order(self.plan, self.backward.order)) is None:
            return
        self.drain()
        state, consensus = take_kept(self.scheduled, self.connection), self.consensus
        self.connection.close()
        free_device(self.connection)
        with torch.inference_mode(False):
            self.restart(None, connect_again(self.plan, scheduled, self.options))
        self.restart(state)
        self.consensus.continue_from(consensus)
        if is_first_process(self.connection.groups.rank, self.checked.parameters):
            logger.info("step %d: %s", self.progress.iterations, scheduled.manifest.trace)

    @contextmanager
    def within(self, phase: Phase) -> Iterator[None]:
        """Stay in `phase` during the block, and then return to the current phase."""
        before = self.phase
        self.phase = phase
        try:
            yield
        finally:
            self.phase = before

    # --- other workers

    @property
    def is_step_aborted(self) -> bool:
        """Whether this worker has given up its exchanges with the present workers, until the next restart."""
        return self.connection.failures.is_step_aborted

    def between_steps(self) -> None:
        """Let the recovery restart the plan, if a training pass is about to begin an iteration."""
        if self.recovery is None:
            return
        self.finish_skipped_step()
        if self.phase is Phase.BETWEEN and torch.is_grad_enabled():
            self.recovery.between_steps(self)
            self.phase = Phase.OPEN

    def stop_for_other_workers(self) -> State:
        """Give up the exchanges in flight, and return the state for a `restart` with other workers."""
        connection = self.connection
        connection.attempt(connection.gradients.engine.drain)  # Another worker may still wait for a message.
        connection.groups.abort()
        connection.stop()
        connection.failures.abort_step("the workers change")  # the calls do nothing from now on
        state = replace(take_dropped(self.scheduled, connection), is_outvoted=self.checks.replicas.is_outvoted)
        connection.groups.close()
        for source in connection.sources:
            source.parameter.grad = None
        return state

    # --- the state, and the end

    def restart(self, state: State | None, plan: ConnectedPlan | None = None) -> None:
        """Drop the exchanges in flight, and continue from `state`, or start anew from the weights.

        All workers must restart together, unless the plan only compresses gradients and starts anew.

        Args:
            state: A result of `stop_for_other_workers`, or a saved state. Without `plan`, it must fit the running plan.
            plan: The same plan, connected with other workers. Without it, the worker keeps its buffers.
        """
        if plan is None:
            self._replace_state(state)
        else:
            with torch.inference_mode(False):  # training can't write to tensors of inference mode
                self._start(plan, state)
            self.metrics.continue_with(plan, keeps_state=True)
        if self.loads.first_checksum is not None:
            self.loads.first_checksum = self.weights_checksum() if state is None else None
        self.training.drop_gathered_weights()
        self._end_pass()

    def _replace_state(self, state: State | None) -> None:
        self.connection.gradients.engine.drain()
        self.programs.discard_iteration()
        if state is None:
            reset_state(self.connection)
        else:
            load_state(state, self.scheduled, self.connection)
            self.checks.state_loaded()
        self.programs.release_temporaries()
        self.programs.resume_async()
        self.passes.expect_no_step()
        self._skips.forget()

    def drain(self, applies_received_rounds: bool = True) -> None:
        """Wait until no exchange is in flight, unless the step is aborted. Collective if exchanges are asynchronous.

        With `applies_received_rounds`, the asynchronous rounds that have arrived change the weights.
        """
        if self.is_step_aborted:
            return
        with self.connection.collective():
            if self.backward.is_open:  # An exception has ended the pass.
                self.connection.failures.raise_if_ended()
            self.connection.gradients.engine.drain()
            self.programs.end_interrupted_steps()
            self.programs.complete()
            self.programs.quiesce(applies_received_rounds)
            self.programs.drain()
            self.checks.replicas.finish()
            self._skips.drain()

    def detach(self) -> None:
        """See AttachedPlan.detach."""
        try:
            if self.connection.is_stopped:  # The worker is closed, or its restart has failed.
                return
            self.finish_skipped_step()
            if self.recovery is not None:
                self.recovery.before_detach()
            self.drain(applies_received_rounds=not self.loads.weights)
            if self.recovery is not None:
                self.recovery.finish(self)
        finally:
            self.close()

    def close(self) -> None:
        """End the threads and remove the hooks, without waiting for other workers. The weights stay as they are."""
        with self.on_close:
            self.connection.close()
