"""The state behind an `AttachedPlan`: starts the plan, changes its members or the plan itself, and detaches it."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import cached_property
from operator import itemgetter
from typing import Any

import torch

from relaxc.build import native
from relaxc.elastic.member import announce_detach, finish
from relaxc.elastic.next_view import join_next_view
from relaxc.elastic.protocol import Progress
from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.schedule.mean_bytes import ddp_bytes
from relaxc.training.attach_results import CheckedModel, Connection, ScheduledPlan
from relaxc.training.comm.failure import FailureMonitor
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.model.parameters import is_first_process, register, unregister
from relaxc.training.model.sharded_parameter import drop_gathered_weights
from relaxc.training.runner.consensus import Tensors
from relaxc.training.setup.checks import AttachOptions
from relaxc.training.setup.next_plan import connect_next_plan
from relaxc.training.state.carried_state import collect
from relaxc.training.state.checkpoint import RUNG
from relaxc.training.worker.elastic_iteration import ElasticIteration, ShardedIteration
from relaxc.training.worker.hooks import register_hooks, weak_call
from relaxc.training.worker.iteration import Iteration, Phase
from relaxc.training.worker.metrics import (
    LOG_READER,
    Intervals,
    Metrics,
    carried_over,
    host_bytes,
    log_line,
    metrics_of,
    stats_of,
)
from relaxc.training.worker.resume import Resumer


class Attachment:
    """Owns the results of the steps of attach, the hooks on the user's objects, and the threads that exchange.

    `scheduled` and `connection` are replaced when the members of the run change. A change of the plan also replaces
    `checked`.
    """

    def __init__(
        self,
        checked: CheckedModel,
        scheduled: ScheduledPlan,
        connection: Connection,
        options: AttachOptions,
        progress: Progress,
    ) -> None:
        self.checked, self.scheduled, self.connection = checked, scheduled, connection
        self.options, self.progress, training = options, progress, checked.training
        self._earlier_stats: dict[str, float | int] = {}
        """The counters of the views that have ended."""
        self.skipped_iterations = 0
        """The iterations that this worker has skipped in paced loops."""
        self.has_uneven_loops = False
        """Whether the script has used join() or paced()."""
        self.choice: dict[str, int] = {}
        """The entry that names the plan in a saved state, if the run chooses its plan (relaxc/choice/chooser.py)."""
        self.on_saved_rung: Callable[[Attachment, int], None] = lambda _attachment, _rung: None
        self.iteration: Iteration
        if options.membership is None:
            self.iteration = Iteration(checked, options, progress)
        else:
            kind = ShardedIteration if options.membership.replica.is_sharded else ElasticIteration
            self.iteration = kind(checked, options, progress, self.change_view)
        self.iteration.connect(scheduled, connection)
        self.iteration.log_metrics = weak_call(self._log_metrics)
        self.iteration.restart_if_loaded = weak_call(self.resumer.before_pass)
        self._intervals = Intervals(self.stats())
        self._handles = register_hooks(checked, connection.programs, self.iteration)
        self._keep_alive = register(self, training.model, checked.parameters.tensors)
        try:
            self._failures.start()
            self._start()
        except BaseException:
            self._remove_hooks()
            raise

    @cached_property
    def resumer(self) -> Resumer:
        return Resumer(weakref.proxy(self), restarts=self.options.membership is None)

    @property
    def _programs(self) -> PlanPrograms:
        return self.connection.programs

    @property
    def _reducer(self) -> native.GradientReducer:
        return self.connection.reducer

    @property
    def _failures(self) -> FailureMonitor:
        return self.connection.failures

    @property
    def remaining_groups(self) -> ProcessGroups:
        """The groups of the workers that take part. An asynchronous plan may have gone on without some workers."""
        exchanges = self._programs.async_exchanges
        return self.connection.groups if exchanges is None else exchanges.groups

    @property
    def is_detached(self) -> bool:
        return not self._finalizer.alive

    def _start(self) -> None:
        """Start the reducer and the programs. Their callbacks hold this object weakly, so a model can be freed."""
        scaler, programs = self.checked.training.scaler, self._programs
        if scaler is not None:
            self._reducer.set_loss_scale(scaler.get_scale)
        for bucket in programs.early_buckets:
            self._reducer.add_program_bucket(list(bucket.sources))
        self._reducer.start(self._failures)
        self._reducer.set_on_program_buckets(weak_call(self.iteration.buckets_ready))
        self._reducer.set_on_accumulate(weak_call(self.iteration.pre_accumulate))
        self._reducer.set_on_backward(weak_call(self.iteration.backward_done))
        if (processes := self.iteration.host_processes) is not None:
            self._reducer.set_host_callbacks(weak_call(processes.begin_pass), weak_call(processes.before_sending))
        host_engine = None if self.connection.host is None else self.connection.host.engine
        queues = [host_engine, self.connection.gradient_engine, programs.async_exchanges, programs.engine]
        self._finalizer = weakref.finalize(self, _stop, self._reducer, queues, self._failures)
        if programs.async_exchanges is not None:
            programs.async_exchanges.start()
        with torch.no_grad(), self.collective():
            programs.start()

    def change_view(self) -> None:
        """Leave the view of the members, and go on with the next one. Called between two iterations."""
        membership, counters = self.options.membership, self.stats()
        assert membership is not None
        self._earlier_stats = carried_over(counters, self.connection)
        self.iteration.settle_loads()
        if not self._failures.view_ended:
            with self.collective():
                self._reducer.drain()  # another worker may still wait for a message of the last iteration
        self.connection.groups.abort()
        self._finalizer()
        self._failures.end_view("the members change")  # the hooks on the model do nothing from now on
        self._programs.hide_result()
        self.progress.add_results(membership.view.number, self.connection.programs.results)
        carried = replace(
            collect(self.scheduled, self.connection), is_finite=self.iteration.finite_values.all_are_finite(),
            is_outvoted=self.iteration.equal_replicas.is_outvoted,
        )  # fmt: skip
        self.connection.groups.close()
        for source in self.connection.sources:  # an exchange that was given up may still write to the gradients
            source.grad = None
        self.scheduled, self.connection = join_next_view(self.checked, self.options, self.progress, carried)
        self.iteration.connect(self.scheduled, self.connection)
        self._failures.start()
        self._start()

    @torch.inference_mode(False)  # training can't write to tensors of inference mode
    def change_plan(self, checked: CheckedModel, scheduled: ScheduledPlan, keeps_unsent: bool) -> None:
        """Go on with another plan over the same connections. All workers call it between the same two iterations.

        The new plan starts from the result. With `keeps_unsent`, it also sends the old plan's unsent values.

        Raises:
            PlanChangeError: (RX0601) The new plan could not be connected on some worker. The old plan goes on.
        """
        iteration = self.iteration
        iteration.settle_loads()
        with self.collective():
            self._drain()
        connection = connect_next_plan(checked, scheduled, self.options, self.connection)
        with self.collective():
            if keeps_unsent:
                iteration.unsent.take(self.scheduled, self.connection)
            else:
                self._programs.show_result()
        counters = self.stats()
        self._earlier_stats = carried_over(counters, self.connection) | {"iterations": counters["iterations"]}
        _, _, (reducer, queues, _), _ = self._finalizer.detach()  # type: ignore[misc]
        _stop(reducer, queues)
        for handle in self._handles:
            handle.remove()
        self.checked, self.scheduled, self.connection = checked, scheduled, connection
        with torch.no_grad():
            for programs in self._programs.per_optimizer:
                programs.initialize(keeps_counters=False)  # Only now does the model hold the old plan's last result.
        iteration.unsent.give(self.connection)
        drop_gathered_weights(checked.training.model)
        iteration.connect(scheduled, self.connection)
        iteration.consensus.expect_different_buffers()
        self._handles = register_hooks(checked, self._programs, iteration)
        self._start()

    def take_saved_rung(self, rung: int) -> bool:
        """Change to the plan that a saved state names, and return whether the plan has changed. A change is collective.

        `rung` is -1 if the state names no plan.
        """
        if rung < 0 or self.choice.get(RUNG, rung) == rung:
            return False
        self.on_saved_rung(self, rung)
        return True

    def _remove_hooks(self) -> None:
        self.resumer.remove()
        unregister(self._keep_alive, self.checked.training.model, self.checked.parameters.tensors)
        for handle in self._handles:
            handle.remove()

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """See AttachedPlan.consensus."""
        consensus = self.iteration.consensus
        if self.iteration.phase is Phase.CONSENSUS:
            yield
        elif (call := consensus.collective_call()) is None:
            with self.iteration.within(Phase.CONSENSUS), consensus.replaced({}):
                yield
        else:
            self.iteration.refuse_if_skippable(call)
            try:
                with (
                    self.iteration.own_weights(keep_replicated=True),
                    self.iteration.within(Phase.CONSENSUS),
                    consensus.replaced(self._average_replicas(call)),
                ):
                    yield
            finally:
                self._programs.resume_async()

    def _average_replicas(self, call: str) -> Tensors:
        """Return the average of the replicas, after all asynchronous exchanges have completed. Collective."""
        if self.iteration.join:
            raise ExchangeError(
                "RX0617", "consensus() within join(): workers that have run out of batches can't take part",
                "evaluate after the loop, or before join()",
            )  # fmt: skip
        means = None
        if not self._failures.view_ended:
            with self.collective(call):
                self._programs.quiesce()
                means = self.iteration.consensus.average(self.remaining_groups)
        self._failures.share_end_of_view()
        if means is not None and not self._failures.view_ended:
            return means
        # A second attempt could wait in vain: other workers may have got the average and gone on.
        logger.warning("consensus() could not average, since the members change: it uses this worker's weights")
        return {}

    def collective(self, name: str = "") -> AbstractContextManager[None]:
        """Run a block that needs other workers. See FailureMonitor.collective."""
        return self._failures.collective(name, lambda: self._reducer.iterations)

    def take_longest_progress(self) -> None:
        """After join(), take the largest iteration count, so that `every` agrees on all workers. Collective."""
        by_worker = self.remaining_groups.gather([self.progress.iterations, self.progress.asked])
        self.iteration.continue_from(*max(by_worker, key=itemgetter(0)))

    def stats(self) -> dict[str, float | int]:
        """Return the counters of all views so far."""
        stats, control = stats_of(self.scheduled, self.connection, self.iteration.steps), self.connection.groups.traffic
        stats["control_bytes"], stats["control_seconds"] = control.bytes_sent, control.exposed_seconds
        stats["skipped"] = self.skipped_iterations
        ddp_step_bytes = ddp_bytes(self.checked.parameters.parameters, self.connection.groups.workers)
        stats["ddp_bytes"] = self.iteration.steps * ddp_step_bytes
        if self.scheduled.hosts.count > 1 or "host_bytes" in self._earlier_stats:
            stats["host_bytes"] = host_bytes(stats, self.scheduled, self.connection)
        stats["bytes_sent"] += control.bytes_sent
        stats["exposed_seconds"] += control.exposed_seconds
        totals = {name: value + self._earlier_stats.get(name, 0) for name, value in stats.items()}
        return totals | {"staleness": max(stats["staleness"], self._earlier_stats.get("staleness", 0))}

    def metrics(self, reader: str) -> Metrics:
        """See AttachedPlan.metrics."""
        totals = self.stats()
        grown = self._intervals.advance(reader, totals)
        members = int(totals["workers"] - totals.get("lost_workers", 0))
        return metrics_of(grown, members, self.iteration.equal_replicas.drift, self.scheduled, self.connection)

    def _log_metrics(self) -> None:
        metrics = self.metrics(LOG_READER)  # on all workers, since another one may become rank 0
        if is_first_process(self.connection.groups.rank, self.checked.parameters):
            logger.info("%s", log_line(self.progress.iterations, metrics))

    def detach(self) -> None:
        """See AttachedPlan.detach."""
        if self._keep_alive.plan is None:  # an earlier call has removed the hooks
            return
        membership = self.options.membership
        try:
            if self.is_detached:  # a change of the members has stopped the engines, and then failed
                return
            self.iteration.finish_skipped_step()
            if membership is not None:
                announce_detach(membership)
            if not self._failures.view_ended:
                with self.collective():
                    self._drain()
            if membership is not None:
                finish(membership, self.change_view)
            self.iteration.leave_result()
        finally:
            self._finalizer()
            if membership is not None:
                self.connection.groups.abort()  # `lazy_gloo` says why
            host_groups = [] if self.connection.host is None else self.connection.host.all_groups
            for groups in (self.connection.groups, *host_groups):
                groups.close()
            self._remove_hooks()
            if membership is not None:
                membership.close()

    def _drain(self) -> None:
        self._reducer.drain()
        self.iteration.complete_deferred()
        self._programs.quiesce()
        self._programs.drain()
        self.iteration.equal_replicas.finish()


def _stop(reducer: native.GradientReducer, queues: Sequence[Any], failures: FailureMonitor | None = None) -> None:
    if failures is not None and not threading.main_thread().is_alive():  # A script for DDP never calls detach().
        for drain in (reducer.drain, *(queue.drain for queue in queues if isinstance(queue, native.Engine))):
            failures.deliver_at_exit(drain)
    reducer.set_on_backward(None)
    reducer.set_on_program_buckets(None)
    reducer.stop()
    for queue in queues:
        if queue is not None:
            queue.stop()
    if failures is not None:
        failures.stop()
