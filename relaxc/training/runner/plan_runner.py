"""Does a plan's part of each event of the training loop, with one set of connected workers."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from relaxc.build import native
from relaxc.training.attach_results import ConnectedPlan, Connection
from relaxc.training.comm.collectives import count_user_calls
from relaxc.training.comm.failure import FailureMonitor
from relaxc.training.detection import own_socket
from relaxc.training.runner.consensus import Consensus
from relaxc.training.runner.host_processes import HostProcesses
from relaxc.training.runner.join import UnevenInputs
from relaxc.training.runner.loop_checks import LoopChecks
from relaxc.training.runner.misuse import Closure
from relaxc.training.runner.passes import Passes
from relaxc.training.runner.replicated_gradients import ReplicatedGradients
from relaxc.training.runner.shared_skips import SharedSkips
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.state.entries import release_unused
from relaxc.training.state.fitting import fit_state
from relaxc.training.state.loading import load_state, reset_state
from relaxc.training.state.state import State
from relaxc.training.state.taking import take_dropped, take_kept


class PlanRunner:
    """Owns the threads of a connection, and each object that is valid only for this plan and these workers.

    A `Worker` calls the events in their order, through `attempt` if they may communicate. An event serves `join`, and
    then the programs. The reducer (runtime/engine/reducer/) calls `buckets_ready` in backward().
    """

    def __init__(self, plan: ConnectedPlan, options: AttachOptions, state: State | None) -> None:
        """Load `state` into a connection that has not started."""
        checked, scheduled, connection = plan
        self.checked = checked
        self.scheduled = scheduled
        self.connection = connection
        self.programs = connection.programs
        with torch.no_grad():
            for programs in self.programs.per_optimizer:
                programs.initialize()  # the weights may have changed since `connect`
        if state is not None:
            load_state(fit_state(state, connection), scheduled, connection)
        checked.training.drop_gathered_weights()
        # The workers of an asynchronous plan need not stay in step. A chosen plan raises no error that DDP wouldn't.
        if not (scheduled.manifest.has_asynchronous_exchanges or options.is_chosen):
            connection.failures.loop.count_calls = partial(count_user_calls, options.group, of_all=True)
        self.passes = Passes(checked.training, scheduled, connection)
        self.skips = SharedSkips(len(checked.training.optimizers), scheduled, connection)
        self.checks = LoopChecks(plan, options)
        self.replicated_gradients = ReplicatedGradients(checked.training, scheduled, connection)
        self.host_processes = None if connection.host is None else HostProcesses(options, scheduled, connection)
        self.consensus = Consensus(checked.training.model, scheduled, connection.host)
        self.join: UnevenInputs | None = None
        """Set within join(), if the workers wait for each other."""
        self.steps = 0
        """The iterations that this runner has completed."""
        self._finalizer = weakref.finalize(self, _stop, connection.reducer, _queues(connection), connection.failures)

    # --- the threads

    def start(self) -> None:
        """Start the reducer and the programs. They stop at the latest when this object is freed."""
        connection = self.connection
        connection.failures.start()
        if (scaler := self.checked.training.scaler) is not None:
            connection.reducer.set_loss_scale(scaler.get_scale)
        for bucket in self.programs.early_buckets:
            connection.reducer.add_program_bucket(list(bucket.sources))
        connection.reducer.start(connection.failures)
        if self.programs.async_exchanges is not None:
            self.programs.async_exchanges.start()

    def drain(self, applies_received_rounds: bool = True) -> None:
        """Wait until no exchange is in flight, unless the step is void. Collective if exchanges are asynchronous.

        With `applies_received_rounds`, the asynchronous rounds that have arrived change the weights.
        """
        if self.is_void:
            return
        with self.collective():
            self.connection.reducer.drain()
            self.programs.end_interrupted_steps()
            self.programs.complete()
            self.programs.quiesce(applies_received_rounds)
            self.programs.drain()
            self.checks.replicas.finish()
            self.skips.drain()

    def stop(self) -> None:
        """End the threads."""
        self._finalizer()

    def abort(self) -> None:
        """Break the connections, so that the waits of all workers fail at once, and end the threads that exchange."""
        self.connection.reducer.give_up()
        for groups in self.connection.all_groups:
            groups.abort()
        for queue in _queues(self.connection):
            queue.stop()

    def close(self) -> None:
        """End the threads, and close the connections."""
        connection = self.connection
        self.stop()
        if connection.failures.is_fault_tolerant:
            connection.groups.abort()  # `lazy_gloo` says why
        for groups in connection.all_groups:
            groups.close()

    @property
    def is_stopped(self) -> bool:
        return not self._finalizer.alive

    # --- lost workers

    @property
    def is_void(self) -> bool:
        """Whether a fault-tolerant run has given up its exchanges with the present workers."""
        return self.connection.failures.is_void

    def collective(self, name: str = "") -> AbstractContextManager[None]:
        """Run a block that needs other workers. See FailureMonitor.collective."""
        return self.connection.failures.collective(name, lambda: self.connection.reducer.iterations)

    def attempt(self, event: Callable[..., Any], *arguments: Any) -> Any:
        """Return `event(*arguments)`, or None if the step is void or becomes void, since another worker is lost."""
        failures = self.connection.failures
        if not failures.is_fault_tolerant:
            return event(*arguments)
        result = None
        if not failures.is_void:
            with failures.collective():
                result = event(*arguments)
        if failures.is_void:
            self.connection.reducer.enabled = False  # backward() goes on without exchanges
        return result

    # --- the state

    def take_kept(self) -> State:
        """Return the state between two steps, with the results of the exchanges in flight. The plan can go on."""
        return take_kept(self.scheduled, self.connection)

    def take_dropped(self) -> State:
        """Give up the exchanges in flight, stop, and return a state that can go on with other workers."""
        connection = self.connection
        self.attempt(connection.reducer.drain)  # another worker may still wait for a message of the last iteration
        connection.groups.abort()
        self.stop()
        connection.failures.void_step("the workers change")  # the events do nothing from now on
        state = replace(take_dropped(self.scheduled, connection), is_outvoted=self.checks.replicas.is_outvoted)
        connection.groups.close()
        for source in connection.sources:  # an exchange that was given up may still write to the gradients
            source.grad = None
        return state

    def replace_state(self, state: State | None) -> None:
        """Drop the exchanges in flight, and go on from `state` or from the weights in the model."""
        if state is None:
            reset_state(self.connection)
        else:
            self.programs.discard_iteration()
            load_state(state, self.scheduled, self.connection)
            self.checks.state_loaded()
        release_unused(self.connection)
        self.programs.resume_async()
        self.passes.forget()
        self.skips.forget()

    # --- backward

    def buckets_ready(self, count: int) -> bool:
        """When `count` buckets of programs have their gradients. Return whether any was sent."""
        return bool(self.attempt(self.programs.buckets_ready, count, self.connection.reducer.scale))

    def after_backward(self, is_shadow: bool, expects_step: bool) -> None:
        """`is_shadow` marks the pass of a worker that has run out of batches, which has no gradients of its own."""
        reducer = self.connection.reducer
        if self.join:
            self.join.has_announced_backward = False
        if self.programs:
            used = [True] * len(self.connection.sources) if is_shadow else reducer.used_parameters()
            self.programs.backward_done(used, reducer.scale)
        if self.checked.training.scaler is not None:
            self.replicated_gradients.share_overflows(self.programs.waits_in_step and not self.join)
        if not (self.join or self.checked.training.has_loss_scale):  # a GradScaler must lower its scale at once
            self.skips.after_backward(self.passes.awaits_step)
        self.passes.backward_done(expects_step)

    # --- the step of optimizer `number`

    def begin_step(self, number: int, closure: Closure | None) -> Closure | None:
        """Check the step. If the optimizer has programs, run `closure` now, and return a closure that has its loss."""
        self.checks.steps[number].pre_step(closure is not None)
        self.passes.pre_step(number)
        if self.programs.for_optimizer(number) is None:
            return None
        has_run = None if closure is None else self.checks.steps[number].run_once(closure)
        if self.host_processes is not None:
            self.host_processes.pre_step()
        return has_run

    @torch.no_grad()
    def before_update(self, number: int) -> None:
        programs = self.programs.for_optimizer(number)
        is_joined = self.join is not None and self.join.needs_all_workers(number)
        if programs is not None or self.replicated_gradients.active or is_joined:
            self._announce_step(number)
        if programs is not None:
            programs.pre_step()

    def _announce_step(self, number: int) -> None:
        """Make the collective calls that precede a step."""
        if self.join:
            self.join.pre_step(number)
        if self.replicated_gradients.active:
            self.replicated_gradients.pre_step(number)

    def hide_gradients(self, number: int) -> None:
        """Hide the gradients that the optimizer must not apply. In a void step, these are all gradients."""
        self.passes.hide(number, self.connection.sources if self.is_void else self.passes.not_for_optimizer(number))

    def after_update(self, number: int, iterations: int) -> None:
        """`iterations` counts the iterations that the run has finished before this step."""
        is_last = number == len(self.checked.training.optimizers) - 1
        own_socket().record_event(iterations + is_last)
        self.consensus.last = None  # frees the average, which the step has made useless
        self.passes.stepped(number)
        self.programs.allow_changes()
        self.checks.after_update(number, is_uneven=self.join is not None)
        if (programs := self.programs.for_optimizer(number)) is not None:
            if not self.join:
                self.skips.end_step(number, iterations, is_skipped=False)
            with torch.no_grad():
                programs.post_step()
        self._end_step(number)

    def skip_step(self, number: int, iterations: int) -> None:
        """Run the programs of a skipped step, because the other workers wait for them."""
        self.checks.before_programs_end(number, is_uneven=self.join is not None)
        if (programs := self.programs.for_optimizer(number)) is not None and programs.backwards:
            self._announce_step(number)
            if not self.join:
                self.skips.end_step(number, iterations, is_skipped=True)
            programs.skip()
        self._end_step(number)

    def _end_step(self, number: int) -> None:
        if number == len(self.checked.training.optimizers) - 1:
            self.checks.replicas.end_iteration()

    def count_iteration(self) -> None:
        self.steps += 1
        self.checks.iteration_ended(self.steps)


def _queues(connection: Connection) -> list[Any]:
    """Return the objects that have threads for exchanges, in the order in which they stop."""
    programs = connection.programs
    host_engine = None if connection.host is None else connection.host.engine
    queues = [host_engine, connection.gradient_engine, programs.async_exchanges, programs.engine]
    return [queue for queue in queues if queue is not None]


def _stop(reducer: native.GradientReducer, queues: Sequence[Any], failures: FailureMonitor) -> None:
    if not threading.main_thread().is_alive():  # A script for DDP never calls detach().
        for drain in (reducer.drain, *(queue.drain for queue in queues if isinstance(queue, native.Engine))):
            failures.deliver_at_exit(drain)
    reducer.set_on_backward(None)
    reducer.set_on_program_buckets(None)
    reducer.stop()
    for queue in queues:
        queue.stop()
    failures.stop()
