"""The actions of a plan in each iteration of the training loop, in order.

The reducer (runtime/engine/reducer/) calls `pre_accumulate` and `buckets_ready` while backward() runs, and
`backward_done` at its end. The hooks on the model and the optimizers (hooks.py) call the other events of `Iteration`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo

from relaxc.elastic.protocol import Progress
from relaxc.errors import ExchangeError
from relaxc.kinds import Stage
from relaxc.log import logger
from relaxc.training.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.training.detection import own_socket
from relaxc.training.model.sharded_parameter import drop_gathered_weights
from relaxc.training.runner.consensus import Consensus
from relaxc.training.runner.host_processes import HostProcesses
from relaxc.training.runner.join import UnevenInputs
from relaxc.training.runner.misuse import (
    WATCHED_ITERATIONS,
    Closure,
    StepChecks,
    check_forward,
    first_checks,
    needs_scaler,
    parameter_places,
)
from relaxc.training.runner.passes import Passes
from relaxc.training.runner.replica_checks import EqualReplicas, FiniteValues, ResumedReplica, can_drop_rounds
from relaxc.training.runner.replicated_gradients import ReplicatedGradients
from relaxc.training.runner.writes import Write, Writes
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.state.carried_state import Unsent
from relaxc.training.state.initial_state import drop_own_updates, reset_state
from relaxc.training.worker.metrics import LOG_INTERVAL
from relaxc.training.worker.pace import PacedIteration


class Phase(Enum):
    """Where the training loop is. An ordinary loop goes through BETWEEN, FORWARD and TRAINING."""

    BETWEEN = auto()
    """The last optimizer has stepped, and no training forward has followed. Only now may the members change."""
    OPEN = auto()
    """Within an iteration, but before its next training forward: for example, after the first of two optimizers."""
    FORWARD = auto()
    """Within a training forward of the whole model. The result is hidden, so the hooks of submodules do nothing."""
    TRAINING = auto()
    """A training forward has run, and no step has followed."""
    EVALUATING = auto()
    """Within the forward of an evaluation that has interrupted the phase TRAINING. The model holds the result."""
    SWAPPED = auto()
    """Within swap(), whose block may replace the weights."""
    CONSENSUS = auto()
    """Within consensus(), which has replaced the weights."""
    SHADOWING = auto()
    """At the end of join(): this worker has no batch left, and takes part in the exchanges of the others."""


AFTER_BEGIN = (Phase.FORWARD, Phase.TRAINING)
"""The phases from the first training forward until a step."""
LOOP_PHASES = (Phase.BETWEEN, Phase.OPEN, *AFTER_BEGIN)
"""The phases that events of the loop change. The other phases last until the end of a forward or a `with` block."""


class Sync(Enum):
    """Which backward passes exchange gradients. `require_backward_grad_sync` sets it before each forward."""

    ALL = auto()
    NEXT = auto()
    """Only the next pass: as in DDP, each forward of the wrapper permits one exchange."""
    NONE = auto()
    BLOCKED = auto()
    """No pass exchanges within `AttachedPlan.no_sync`, regardless of `require_backward_grad_sync`."""


class Iteration:
    """Passes each event of the training loop to the checks and the programs. The events come in this order:

    1. `pre_forward`: before a forward. The weights are completed, and the next iteration starts.
    2. `buckets_ready` during backward(), and `backward_done` at its end, when the exchanged gradients are in `.grad`.
    3. `pre_step`: before optimizer.step().
    4. `post_step`: after optimizer.step().
    5. `complete_deferred`: when something other than a forward reads the weights, such as state_dict().

    Each method calls the misuse checks first, then `join`, then the programs. torch passes further arguments to the
    hooks of a module, which `*_` ignores.

    `_step_ended` runs after each step, even a skipped one, and `begin` runs at the next training forward. Between these
    two calls the model holds the spec's result. Code of relaxc that needs the own weights runs within `own_weights`.
    """

    restart_if_loaded: Callable[[bool], None]
    """`Resumer.before_pass`, which the attachment sets."""

    def __init__(self, checked: CheckedModel, options: AttachOptions, progress: Progress) -> None:
        self._training, self._options, self._progress = checked.training, options, progress
        self.phase, self._sync = Phase.BETWEEN, Sync.ALL
        self.finite_values = FiniteValues(checked.training, checked.parameters.local)
        self._places = list(parameter_places(checked.training.model, checked.parameters.tensors))
        self.log_metrics: Callable[[], None] = lambda: None
        self.paced: PacedIteration | None = None
        """The current iteration, within a paced loop."""
        self.join: UnevenInputs | None = None
        """Set within join(), if the workers wait for each other."""
        self._trains_in_train_mode = False
        """Whether the model was in train() mode in the last backward pass."""
        self.warns_of_old_result = True
        self.unsent = Unsent()
        """The values that the previous plan had not sent when the plan changed."""

    def connect(self, scheduled: ScheduledPlan, connection: Connection) -> None:
        """Use the engines and the workers of `connection`. Called first, and after each change of the members."""
        training, has_membership = self._training, self._options.membership is not None
        self._connection, self._reducer, self._programs = connection, connection.reducer, connection.programs
        self._sources = connection.sources
        self.replicated_gradients = ReplicatedGradients(training, scheduled, connection)
        self.consensus = Consensus(training.model, scheduled, connection.host)
        self.host_processes = None if connection.host is None else HostProcesses(self._options, scheduled, connection)
        self._scheduled = scheduled
        self.writes = Writes(scheduled, connection, self._options, is_new=not self._progress.iterations)
        self.passes = Passes(training, scheduled, connection)
        self._lacks_scaler = training.scaler is None and needs_scaler(scheduled, connection, has_membership)
        self._step_checks = [StepChecks(training, scheduled, connection, n) for n in range(len(training.optimizers))]
        self.equal_replicas = EqualReplicas(training.optimizers, self._options, scheduled, connection)
        self.resumed_replica = ResumedReplica(training.optimizers, scheduled)
        self._can_drop_rounds = not has_membership and can_drop_rounds(scheduled)
        self._first_checks = first_checks(training.optimizers, self._options.group, scheduled, connection)
        self._first_iteration = self._progress.iterations
        self._begin_again()
        self._reducer.enabled = self._sync in (Sync.ALL, Sync.NEXT)

    # --- the counter

    @property
    def steps(self) -> int:
        """The iterations that this worker has completed with the current members."""
        return self._progress.iterations - self._first_iteration

    def continue_from(self, iterations: int, asked: dict[int, int]) -> None:
        """Take over the `Progress` of a checkpoint or of another worker. This doesn't change `steps`."""
        self._first_iteration = iterations - self.steps
        self._progress.iterations, self._progress.asked = iterations, asked

    # --- the phase

    @property
    def paused(self) -> bool:
        """Whether consensus() or swap() has replaced the weights. No iteration of a program starts then."""
        return self.phase is Phase.SWAPPED or self.phase is Phase.CONSENSUS

    def _begin_again(self) -> None:
        """Make the next training forward call `begin`."""
        if self.phase in AFTER_BEGIN:
            self.phase = Phase.OPEN

    @contextmanager
    def within(self, phase: Phase) -> Iterator[None]:
        """Stay in `phase` during the block, and then return to the current phase."""
        before, self.phase = self.phase, phase
        try:
            yield
        finally:
            self.phase = before

    @contextmanager
    def pause(self) -> Iterator[None]:
        """See AttachedPlan.swap."""
        was_paused = self.paused
        if not was_paused:
            self.finish_skipped_step()
            self.complete_deferred()
        drop_gathered_weights(self._training.model)
        try:
            with self.within(self.phase if was_paused else Phase.SWAPPED):
                yield
        finally:
            drop_gathered_weights(self._training.model)
            if not was_paused:
                self._programs.accept_weights()

    # --- which passes exchange

    @_disable_dynamo
    def set_sync(self, sync: Sync) -> None:
        if self._sync is not Sync.BLOCKED:
            self._sync, self._reducer.enabled = sync, sync in (Sync.ALL, Sync.NEXT)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        before = self._sync
        self.set_sync(Sync.BLOCKED)
        try:
            yield
        finally:
            self._sync = Sync.NONE
            self.set_sync(before)

    # --- forward

    def pre_forward(self, model: nn.Module, *_: Any) -> None:
        """Before a forward of the whole model."""
        flag = getattr(model, "require_backward_grad_sync", None)  # scripts such as nanoGPT set it, as for DDP
        if flag is not None and torch.is_grad_enabled():
            self.set_sync(Sync.ALL if flag else Sync.NONE)
        if not torch.compiler.is_compiling():
            own_socket().record_event(self._progress.iterations)
            check_forward(model, self._places if self._reducer.enabled else (), self._lacks_scaler)
        if self._programs or self.join:
            self._start(whole=True)
        elif not torch.compiler.is_compiling() and torch.is_grad_enabled():
            self.begin()

    def pre_module_forward(self, *_: Any) -> None:
        """Before the forward of a submodule, which a loop may call directly, as Lightning's training_step does."""
        if torch.compiler.is_compiling() or self.phase is Phase.FORWARD:  # each hook would break a compiled graph
            return
        is_ready = self.phase is Phase.TRAINING and self._programs.reads_are_safe
        if self.join or (self._programs and not is_ready):
            self._start(whole=False)

    @_disable_dynamo  # torch.compiler.disable would import the compiler now
    def _start(self, whole: bool) -> None:
        training = self.is_training_pass
        self.finish_skipped_step()
        if training:
            self.begin(whole)
        elif whole and not self._training.model.training:
            self._programs.allow_changes()  # an evaluation between two passes of a step may swap weights in and out
        if self.join and torch.is_grad_enabled() and self._reducer.enabled:
            self.join.pre_forward()
        # The weights may change here. In the middle of a forward, FSDP still needs its gathered weights.
        if whole and not self._programs.reads_are_safe:
            drop_gathered_weights(self._training.model)
        if not self.paused:
            with torch.no_grad():
                self._programs.pre_forward(training, whole)
            if whole and self.phase in AFTER_BEGIN and self._programs.result_buckets:  # `post_forward` follows
                if training and not self.join:
                    self.phase = Phase.FORWARD
                elif self._interrupts_training():
                    self.phase = Phase.EVALUATING
                    self._programs.show_result()
            self.writes.sample.renew()

    def _interrupts_training(self) -> bool:
        """Whether this forward is an evaluation after a pass that no step has followed, such as a saliency map.

        The model holds the result only during this forward, since the script may later restore the own weights.
        """
        if torch.is_grad_enabled():
            return False
        if self._training.model.training and all(source.parameter.grad is None for source in self._sources):
            return False  # a part of the step, such as the targets of a loss
        is_sending = any(each.has_work(Stage.START) for each in self._programs.per_optimizer)
        return self._progress.iterations > 0 and not is_sending and self.writes.sample.is_untouched

    @_disable_dynamo
    def post_forward(self, *_: Any) -> None:
        """After a forward of the whole model, also if it raised an exception."""
        if self.phase is Phase.FORWARD:
            self.phase = Phase.TRAINING
        elif self.phase is Phase.EVALUATING:
            self.phase = Phase.TRAINING
            self._programs.hide_result()
            drop_gathered_weights(self._training.model)
        if not self.paused:
            self.writes.sample.renew()

    @property
    def is_training_pass(self) -> bool:
        """Whether a forward that begins now trains. An evaluation may lack no_grad(), and must still see the result."""
        is_evaluation = (
            self._trains_in_train_mode and not self._training.model.training and self._programs.result_buckets
        )
        return torch.is_grad_enabled() and not is_evaluation

    @property
    def is_in_training_mode(self) -> bool:
        """Whether the model has the mode of its last backward pass, or is in train() mode."""
        return self._training.model.training or not self._trains_in_train_mode

    def start(self) -> None:
        """Complete the weights and start the next iteration now, since a paced loop may skip its forward."""
        drop_gathered_weights(self._training.model)
        self._trains_in_train_mode = False  # the loop's body may not have called train() yet
        with torch.enable_grad():
            self.pre_module_forward()

    def enter_view(self) -> None:
        """With a membership, change the view now if the next forward would change it."""

    def refuse_if_skippable(self, call: str) -> None:
        """Raises ExchangeError (RX0751) if the collective `call` is in an iteration that other workers may skip."""
        if self.paced is not None:
            self.paced.refuse_collective(call)

    def begin(self, whole: bool = True, in_backward: bool = False) -> None:
        """Handle loaded weights, and enter the phase TRAINING. `whole` is True for a forward of the whole model."""
        if not (in_backward and self.phase in AFTER_BEGIN):
            self.restart_if_loaded(in_backward)
        is_first = self.phase is Phase.BETWEEN or self.phase is Phase.OPEN
        if not self.paused and (is_first or whole or self.writes.calls):
            self.settle_loads(in_backward, is_pass=True)
        if is_first:
            self.phase = Phase.TRAINING
            if self.resumed_replica.expected:
                self.resumed_replica.compare()
            self.equal_replicas.compare_after_load()

    # --- backward

    def pre_accumulate(self, parameter: int) -> None:
        if self.unsent.added:
            self.unsent.owe_again_if_dropped(self._connection)
        self.passes.pre_accumulate(parameter)

    def buckets_ready(self, count: int) -> bool:
        """During backward(), when `count` buckets of programs have their gradients. Return whether any was sent."""
        return self._programs.buckets_ready(count, self._reducer.scale)

    def backward_done(self) -> None:
        """At the end of each backward pass outside no_sync()."""
        if self._sync is Sync.NEXT:
            self.set_sync(Sync.NONE)
        if self.host_processes is not None:
            self.host_processes.end_pass()
        if self.passes.has_skipped_late:
            self._skip_all_steps()
        self.begin(whole=False, in_backward=True)  # a loop may compute its loss from the parameters, without a forward
        self._trains_in_train_mode = self._training.model.training
        if self.unsent.gradients:
            self.unsent.add_to_gradients(self._connection)
        if self.join:
            self.join.has_announced_backward = False
        if self._programs:
            used = [True] * len(self._sources) if self.phase is Phase.SHADOWING else self._reducer.used_parameters()
            self._programs.backward_done(used, self._reducer.scale)
        if self._training.scaler is not None:
            self.replicated_gradients.share_overflows(self._programs.waits_in_step and not (self.join or self.paced))
        self.passes.backward_done(expects_step=self.phase in AFTER_BEGIN)
        self.writes.sample.renew()

    # --- step

    def pre_step(self, number: int, closure: Closure | None) -> Closure | None:
        """Return the closure that the step must call instead of `closure`."""
        if self.phase is Phase.CONSENSUS:
            raise ExchangeError(
                "RX0617", "optimizer.step() within relaxed.consensus(), which restores the weights at its end",
                "train outside of it",
            )  # fmt: skip
        self._step_checks[number].pre_step(closure is not None)
        self.passes.pre_step(number)
        if (programs := self._programs.for_optimizer(number)) is not None:
            if closure is not None:
                closure = self._step_checks[number].run_once(closure)
            if self.host_processes is not None:
                self.host_processes.pre_step()
            if not self.paused:
                self.writes.put_backs.check(programs.t)
                if self.writes.has_loaded_before_step():
                    self.settle_loads()
            with torch.no_grad():
                self._announce_step(number)
                programs.pre_step()
            self._hide_gradients(number)
        elif closure is not None:
            closure = self._hide_after(number, closure)
        else:
            self._step_without_program(number)
            self._hide_gradients(number)
        for check in self._first_checks.get(number, ()):
            check.pre_update()
        return closure

    def _announce_step(self, number: int) -> None:
        """Make the collective calls that precede a step of this optimizer."""
        if self.join:
            self.join.pre_step(number)
        if self.replicated_gradients.active:
            self.replicated_gradients.pre_step(number)

    def _step_without_program(self, number: int) -> None:
        if self.replicated_gradients.active or (self.join and self.join.needs_all_workers(number)):
            self._announce_step(number)

    def _hide_gradients(self, number: int) -> None:
        self.passes.hide(number, self.passes.not_for_optimizer(number))

    def _hide_after(self, number: int, closure: Closure) -> Closure:
        """Wrap `closure` so that gradients are hidden after it runs, because it calls backward() inside the step."""

        def run() -> Any:
            self.passes.unhide(number)
            if self.phase in AFTER_BEGIN:
                self.writes.accept()  # LBFGS changes the weights between two calls
            loss = closure()
            self._step_without_program(number)
            self._hide_gradients(number)
            self.passes.stepped(number)  # the optimizer uses the gradients of each call
            return loss

        return run

    def post_step(self, number: int) -> None:
        self._after_update(number)
        self._finish_step(number)

    def _after_update(self, number: int) -> None:
        finished = self._progress.iterations
        own_socket().record_event(finished + 1 if self._is_last(number) else finished)
        self.consensus.last = None  # frees the average, which the step has made useless
        self.unsent.added.clear()
        self.passes.unhide(number)
        self._step_checks[number].post_step()
        self.passes.stepped(number)
        self._programs.allow_changes()
        self._check_replica(number)
        for check in self._first_checks.get(number, ()):
            check.post_update()
        if (programs := self._programs.for_optimizer(number)) is not None:
            with torch.no_grad():
                programs.post_step()
                self._programs.complete_step(programs)
        self._step_ended(number)

    def _check_replica(self, number: int) -> None:
        """Run the checks of the replica. Called before the programs end a step that was made or skipped."""
        programs = self._programs.for_optimizer(number)
        self.equal_replicas.note_exchange(programs, is_uneven=self.join is not None)
        if self._can_drop_rounds and programs is not None:
            self.finite_values.check_round(programs, self._connection)

    def skipped_step(self, number: int) -> None:
        """Called instead of `pre_step` and `post_step` if a GradScaler or the loop skips the step."""
        self._after_skip(number)
        self._finish_step(number)

    def scaler_skipped_step(self, number: int) -> None:
        """Called when a GradScaler has rejected `.grad`. Unlike a skip by the loop, this skip advances a delay."""
        self.passes.stepped(number)
        if self.unsent.added:
            self._reducer.watch(True)  # the next pass must call `pre_accumulate`
        self.skipped_step(number)

    def finish_skipped_step(self) -> None:
        """If the loop has dropped the gradients of a backward pass without any step, do the plan's part of the step."""
        if self.phase in AFTER_BEGIN and self.passes.has_skipped():
            self.settle_loads()  # else the programs would take loaded weights for this worker's update
            self._skip_all_steps()

    def _skip_all_steps(self) -> None:
        for number in range(len(self._training.optimizers)):
            self.skipped_step(number)

    def _after_skip(self, number: int) -> None:
        """Run the programs of a skipped step, because the other workers wait for them."""
        self._check_replica(number)
        if (programs := self._programs.for_optimizer(number)) is not None and programs.backwards:
            self._announce_step(number)
            self._programs.skip_step(programs)
        self._step_ended(number)

    def _step_ended(self, number: int) -> None:
        """Called when the plan has done its part of a step that was made or skipped."""
        self._begin_again()
        self.writes.step_ended()
        if self._is_last(number):
            self.equal_replicas.end_iteration(self.complete_deferred)

    def _finish_step(self, number: int) -> None:
        """End the iteration after the last optimizer. Unlike `_step_ended`, it also runs in a left-out iteration."""
        self.passes.expect_no_step()
        if self._is_last(number):
            if self.phase in LOOP_PHASES:
                self.phase = Phase.BETWEEN
            self._end_iteration()

    def _is_last(self, number: int) -> bool:
        return number == len(self._training.optimizers) - 1

    def _end_iteration(self) -> None:
        self._progress.iterations += 1
        self.resumed_replica.expected = {}  # a step without a pass has changed the values
        if self._first_checks and self.steps == WATCHED_ITERATIONS:
            self._first_checks = {}
        if self._progress.iterations % LOG_INTERVAL == 0:
            self.log_metrics()

    def other_model_steps(self) -> None:
        """Called before the step of an optimizer that has no parameter of this model."""
        self.passes.any_optimizer_stepped()
        self._programs.allow_changes()

    # --- weights that are read or replaced without a forward

    def complete_deferred(self) -> None:
        self._programs.complete()
        if not self.paused:
            self.writes.sample.renew()

    def before_state_dict(self, *_: Any) -> None:
        self.finish_skipped_step()
        self.complete_deferred()
        if not self.paused:
            self.warn_of_old_result()

    def leave_result(self) -> None:
        """Put the result into the model at a detach, unless the script has loaded weights since the last step."""
        if not self.writes.has_loaded:
            self._programs.show_result()
            self.warn_of_old_result()
            drop_gathered_weights(self._training.model)

    def warn_of_old_result(self) -> None:
        """Warn once if the model holds a result that lacks a noticeable part of the run."""
        if self.warns_of_old_result and self._programs.warn_if_result_is_old(self._progress.iterations):
            self.warns_of_old_result = False

    @contextmanager
    def own_weights(self, keep_replicated: bool = False) -> Iterator[None]:
        """Let relaxc itself read or replace this worker's own weights within the block, between two iterations."""
        self.finish_skipped_step()
        self.complete_deferred()
        # Weights that were loaded are this worker's own, unless the script is going to swap them out again.
        with nullcontext() if self.writes.has_loaded else self._programs.own_weights(keep_replicated):
            yield
        self.writes.sample.renew()

    def before_load(self, module: nn.Module, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
        """Before other weights are loaded into a module."""
        if not self.paused:
            self.finish_skipped_step()
            if not self.writes.calls:
                self.complete_deferred()
            self.writes.before_load(module, state, prefix)
            self._programs.allow_changes()

    def settle_loads(self, in_backward: bool = False, is_pass: bool = False) -> None:
        """Restart the plan if the script has loaded other weights."""
        write = self.writes.judge(follows_pass=self.phase in AFTER_BEGIN)
        level = logging.INFO if self._connection.groups.rank == 0 else logging.DEBUG
        if write is Write.LOAD:
            logger.log(
                level,
                "iteration %d: the plan restarts from weights that the script has written",
                self._progress.iterations,
            )
            reset_state(self._scheduled, self._connection, in_backward)
            self.passes.forget()
        elif self.writes.calls:
            if write is Write.RELOAD and drop_own_updates(self._connection):
                logger.log(
                    level,
                    "iteration %d: the script has loaded the result again, so its unsent updates are dropped",
                    self._progress.iterations,
                )
            self._programs.accept_weights()
        self.writes.settled(is_pass)

    def state_loaded(self, state: Mapping[str, Any]) -> None:
        """Called when the plan has loaded `state` from a checkpoint."""
        self._begin_again()
        self.unsent = Unsent()
        self.writes.accept(has_states=True)
        self.passes.forget()
        self.resumed_replica.expect(state)
        self.equal_replicas.was_loaded = True
        for step_checks in self._step_checks:
            step_checks.state_loaded()
