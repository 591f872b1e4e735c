"""A plan that is attached to a model, which `plan.attach` returns."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.runtime.asynchronous.event_log import EventLog
from relaxc.runtime.comm.averaging import Consensus
from relaxc.runtime.comm.failure import FailureMonitor
from relaxc.runtime.comm.process_groups import CollectiveError
from relaxc.runtime.context import AttachContext
from relaxc.runtime.exchange.sharded_parameter import drop_gathered_weights
from relaxc.runtime.execution.elastic_iteration import ElasticIteration
from relaxc.runtime.execution.iteration import Iteration
from relaxc.runtime.execution.programs import ProgramRuntime
from relaxc.runtime.hooks import register_gradient_hooks, register_hooks, register_module_hooks, weak_call
from relaxc.runtime.membership.end_of_run import finish
from relaxc.runtime.profiler import profiled
from relaxc.runtime.setup.next_view import join_next_view
from relaxc.runtime.setup.registry import register, unregister
from relaxc.runtime.state.carried_state import collect
from relaxc.runtime.state.checkpoint import INCOMPLETE, LOAD_BEFORE_ATTACH, Checkpoint
from relaxc.runtime.state.distributed_checkpoint import read_checkpoint
from relaxc.runtime.state.program_state import ProgramState, scalar_keys
from relaxc.runtime.state.sharded_state import ShardedState
from relaxc.runtime.stats import COUNTERS, residual_norms, stats_of


class AttachedPlan:
    """A plan that exchanges the gradients and weights of a model while it trains.

    When backward() returns, `.grad` is what the plan defines. Weights are complete when optimizer.step() returns;
    with a plan that was compiled with a sample, when the model next reads them.
    Buffers, such as the running statistics of BatchNorm, are each worker's own, and averaged within `consensus()`.

    The plan stays attached as long as the model exists, also if nobody holds this object.
    """

    def __init__(self, context: AttachContext) -> None:
        self._context = context
        self._earlier_stats: dict[str, float | int] = {}
        """The counters of the views that have ended."""
        self._exchanges = True
        """Whether backward() exchanges gradients: not within no_sync()."""
        # If the spec lets any parameter differ between workers, average all: the loop may have made the rest differ.
        differ = context.weights_with("local", "runs")
        self._consensus = Consensus(context.model, context.parameters.local if differ else (), context.groups)
        consensus = self._consensus
        self._iteration: Iteration
        if context.membership is None:
            self._iteration = Iteration(context, lambda: consensus.depth > 0)
        else:
            self._iteration = ElasticIteration(context, lambda: consensus.depth > 0, self._change_view)
        self._handles = register_hooks(context, self._iteration)
        self._gradient_handles = register_gradient_hooks(self._iteration)
        self._keep_alive = register(self, context.model, context.parameters.tensors)
        try:
            self._start()
        except BaseException:
            self._remove_hooks()
            raise

    @property
    def _programs(self) -> ProgramRuntime | None:
        return self._context.programs

    @property
    def _engine(self) -> Any:
        return self._context.gradients.engine

    @property
    def _failures(self) -> FailureMonitor:
        return self._context.failures

    def _start(self) -> None:
        """Start the engines. They must not hold this object, which would keep an unused model alive."""
        context, programs = self._context, self._programs
        self._engine.enabled = self._exchanges
        if context.scaler is not None:
            self._engine.set_loss_scale(context.scaler.get_scale)
        self._failures.start()
        self._engine.start(self._failures)
        self._engine.set_on_backward(weak_call(self._iteration.backward_done))
        queues = [programs.async_exchanges, programs.engine] if programs is not None else []
        self._finalizer = weakref.finalize(self, _stop, self._engine, queues, self._failures)
        if programs is not None:
            if programs.async_exchanges is not None:
                programs.async_exchanges.start()
            with torch.no_grad(), self._failures.suppress_lost_worker():
                programs.start()

    def _change_view(self) -> None:
        """Leave the view of the members, and go on with the next one. Called between two iterations."""
        context, counters = self._context, self.stats()
        self._earlier_stats = {name: counters[name] for name in COUNTERS if name in counters}
        if not self._failures.view_ended:
            with self._failures.suppress_lost_worker():
                self._engine.drain()  # another worker may still wait for a message of the last iteration
        context.groups.abort()
        self._finalizer()
        if context.programs is not None and context.membership is not None:
            context.progress.add_results(context.membership.view.number, context.programs.results)
        carried = collect(context)
        context.groups.close()
        for source in context.sources:  # an exchange that was given up may still write to the gradients
            source.grad = None
        for handle in self._gradient_handles:
            handle.remove()
        join_next_view(context, carried)
        self._consensus.groups = context.groups
        self._iteration.connect(context)
        self._gradient_handles = register_gradient_hooks(self._iteration)
        self._start()

    def _remove_hooks(self) -> None:
        unregister(self._keep_alive, self._context.parameters.tensors)
        for handle in (*self._handles, *self._gradient_handles):
            handle.remove()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without an exchange. The next backward() outside exchanges their sum."""
        before, self._exchanges = self._exchanges, False
        self._engine.enabled = False
        try:
            yield
        finally:
            self._exchanges = self._engine.enabled = before

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Replace the weights by their average over all workers, for evaluation and for saving a model.

        Buffers are averaged, too; those that are not floating-point become those of rank 0. At the end of the block
        each worker gets back its own weights and buffers. All workers must call it. Within the block optimizer.step()
        raises an error.

        If a run with a membership loses a worker before the average is complete, the block runs with this worker's own
        weights and buffers, after a warning.
        """
        if self._iteration.join.active:
            raise ExchangeError(
                "RX0617", "consensus() within join(): workers that have run out of batches can't take part",
                "evaluate after the loop, or before join()",
            )  # fmt: skip
        with self._failures.collective_call("consensus()"), self.swap():
            outermost = self._programs if self._consensus.depth == 0 else None
            try:
                self._enter_consensus(outermost)
                try:
                    yield
                finally:
                    self._consensus.leave()
            finally:
                if outermost is not None:
                    outermost.resume_async()

    def _enter_consensus(self, programs: ProgramRuntime | None) -> None:
        """Average the replicas, after the asynchronous exchanges of `programs` have completed."""
        if not self._failures.view_ended:
            with self._failures.suppress_lost_worker(), self._report_failed_worker():
                if programs is not None and programs.async_exchanges is not None:
                    programs.quiesce()
                    self._consensus.groups = programs.async_exchanges.groups
                self._consensus.enter()
                return
        # A second attempt could wait in vain: other workers may have got the average and gone on.
        warnings.warn(
            "consensus() could not average, since the members change: it uses this worker's weights", stacklevel=4
        )
        self._consensus.enter(averages=False)

    @contextmanager
    def swap(self) -> Iterator[None]:
        """Put this around code that replaces the weights for a while, such as an evaluation with a running average.

        No iteration starts within the block, so nothing is exchanged that depends on the replaced weights.
        """
        paused, programs = self._iteration.paused, self._programs
        if not paused:
            self.complete()
        drop_gathered_weights(self._context.model)
        self._iteration.paused = True
        try:
            yield
        finally:
            self._iteration.paused = paused
            drop_gathered_weights(self._context.model)
            if programs is not None and not paused:
                programs.accept_weights()

    @contextmanager
    def join(self) -> Iterator[None]:
        """Put this around a loop in which workers have different numbers of batches.

        A worker that has run out of batches takes part in the exchanges of the others, without gradients and without
        steps, until all have run out. Then parameters that are equal on all workers by the plan are copied from a
        worker that trained to the end. Optimizer states are not.

        All workers must call it, also one without a batch. Each iteration costs an additional message of a few bytes.

        Raise ExchangeError (RX0617) in a run with a membership.
        """
        if self._context.membership is not None:
            raise ExchangeError(
                "RX0617", "join() in a run whose workers come and go",
                "let all loops end by the same condition, such as `while relaxed.iterations < 10_000:`",
            )  # fmt: skip
        join, handles = self._iteration.join, []
        join.enter()
        if self._programs is None:  # else the hooks are there
            handles = register_module_hooks(self._context.model, self._iteration)
        try:
            with self._report_failed_worker():
                yield
                join.leave()
        finally:
            join.active = False
            for handle in handles:
                handle.remove()

    @contextmanager
    def _report_failed_worker(self) -> Iterator[None]:
        """If a collective call fails, find out which worker has failed, and raise ExchangeError with its rank."""
        try:
            yield
        except CollectiveError as error:
            self._failures.on_failure(self._engine.iterations, -1, -1, str(error))

    @property
    def iterations(self) -> int:
        """How many iterations the run has finished, including those from before this worker joined.

        An iteration counts even if a GradScaler has skipped its step.

        Raise ExchangeError (RX0617) in a run without a membership.
        """
        if self._context.membership is None:
            raise ExchangeError(
                "RX0617", "relaxed.iterations and relaxed.every() need a membership",
                "count the iterations in your loop, or pass `membership` to attach",
            )  # fmt: skip
        return self._context.progress.iterations

    def every(self, period: int) -> bool:
        """Whether the run has passed a multiple of `period` iterations since the last call with this period.

        All workers must call it after each step. They get the same answer, also where a worker has just joined or has
        left out an iteration. So they can call consensus() or evaluate together.

        Raise ExchangeError (RX0617) in a run without a membership.
        """
        progress = self._context.progress
        if self.iterations // period == progress.asked.get(period, 0) // period:
            return False
        # If a worker has left the view, the all-gather fails, and all workers try again after the next iteration.
        with self._failures.suppress_lost_worker(), self._report_failed_worker():
            self._context.groups.gather_tensors(torch.zeros(1, device="cpu"))
        if self._failures.view_ended:
            return False
        progress.asked[period] = progress.iterations
        return True

    def complete(self) -> None:
        """Complete the weights of the last iteration, which a plan that was compiled with a sample leaves to the next
        forward of the model. state_dict() does this, too. Call it before other code reads or changes the weights."""
        self._iteration.complete_deferred()

    def state_dict(self) -> dict[str, Any]:
        """Return what the plan needs to continue from a checkpoint: residuals, states, and results in flight.

        The dictionary is flat. Its keys name the parameter and the rank (runtime/state/checkpoint.py and
        runtime/state/program_state.py); its values are tensors and numbers. Of a sharded model they are DTensors, for
        torch.distributed.checkpoint.

        While the members of a run change, the plan has no complete state. The method then warns, and returns a
        dictionary that `load_state_dict` refuses.
        """
        context = self._context
        if not self._failures.view_ended:
            with self._failures.suppress_lost_worker():
                return _sharded_state(context).to_distributed(_checkpoint(context).state())
        warnings.warn("the members of the run are changing, so this state_dict() can't be loaded", stacklevel=2)
        return {INCOMPLETE: 1}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the `state` that `state_dict()` returned on this rank.

        With the same number of workers, training continues with the same bits. To continue with another number, pass
        the union of the dictionaries of all ranks.

        Raise ExchangeError (RX0606) if `state` belongs to another plan or model, or if a run with a membership has
        begun to train.
        """
        if self._context.membership is not None and self.iterations:  # a restarted worker would go back alone
            message = "with a membership, load_state_dict() can't be called after the run has begun to train"
            raise ExchangeError("RX0606", message, LOAD_BEFORE_ATTACH)
        _checkpoint(self._context).load(*_sharded_state(self._context).to_local(state))

    def load_checkpoint(self, folder: str | Path, key: str = "relaxed") -> None:
        """Continue from a checkpoint of torch.distributed.checkpoint, which has `state_dict()` under `key`.

        The numbers of workers and of shards may be others than those that saved it. All processes must call it.

        Raise ExchangeError (RX0606) if the state belongs to another plan or model.
        """
        schedule = self._context.schedule
        sharding = _sharded_state(self._context)
        self.load_state_dict(read_checkpoint(folder, key, sharding, schedule.rank, schedule.workers))

    def stats(self) -> dict[str, float | int]:
        """Return counters since attach. Bytes and seconds are this worker's.

        - `iterations`, `workers`, `buckets`.
        - `exchanges`: exchanges of gradients. `program_exchanges`: exchanges of programs.
        - `bytes_sent`, and `predicted_bytes` by the plan. `predicted_bytes_per_iteration` and
          `predicted_wire_bytes_per_iteration` are of gradients.
        - `exchange_seconds`: an exchange was in flight. `kernel_seconds`: kernels ran. `exposed_seconds`: the training
          loop waited.
        - `resent_blocks`: blocks that failed their decode check and were sent to this worker again, uncompressed.
        - `staleness`: the largest number of iterations between the start of an exchange and its result.

        A plan with asynchronous exchanges counts them in `started`, `applied` and `dropped`. `matching_seconds` is how
        long they waited for their peers, and `lost_workers` is the number of dead workers.
        """
        stats = stats_of(self._context)
        return {name: value + self._earlier_stats.get(name, 0) for name, value in stats.items()}

    @contextmanager
    def record(self, path: str | Path) -> Iterator[None]:
        """Write the events of this worker's asynchronous exchanges to `path/rankR.jsonl`.

        Each line has the event, the iteration and the peers. `relaxc.reference.replay` reads the files.

        Raise ExchangeError (RX0626) if the plan has no asynchronous exchanges, is detached, or is recorded already;
        BuildError (RX0520) if the file can't be written.
        """
        exchanges = self._programs.async_exchanges if self._programs is not None else None
        if exchanges is None:
            raise ExchangeError("RX0626", "the plan has no asynchronous exchanges, so there is nothing to record")
        if not self._finalizer.alive:
            raise ExchangeError("RX0626", "the plan has been detached", "record before detach()")
        if exchanges.event_log is not None:
            raise ExchangeError("RX0626", "the exchanges are recorded already", "end that record() first")
        with closing(EventLog(Path(path), self._context.schedule.rank)) as log:
            exchanges.record(log)
            try:
                yield
            finally:
                exchanges.event_log = None

    def profile(self, path: str | Path, iterations: int = 5, rank: int = 0) -> AbstractContextManager[None]:
        """Profile the first `iterations` iterations of a loop on worker `rank`, and write their medians to `path`.

        `relaxc explain --measured` shows the file. The iterations take a little longer than usual, since torch's
        profiler measures them.

        Raise ExchangeError (RX0640) if the plan is detached, if torch's profiler is running, or if the block has no
        complete iteration; BuildError (RX0520) if the file can't be written.
        """
        if not self._finalizer.alive:
            raise ExchangeError("RX0640", "the plan has been detached", "profile iterations before detach()")
        return profiled(self._context, Path(path), iterations, rank)

    def residual_norms(self) -> dict[str, float]:
        """Return for each parameter the Euclidean norm of the compression error that this worker will send later."""
        return residual_norms(self._context)

    def detach(self) -> None:
        """Complete the weights, remove all hooks and leave the process groups. The model then trains alone.

        Delayed results that are still in flight are dropped. All workers must call it after the same iteration. If an
        exchange has failed, detach() raises that error once more, after it has removed the hooks. With a membership,
        detach() waits until the other members have finished or are lost.
        """
        if not self._finalizer.alive:
            return
        membership = self._context.membership
        try:
            if not self._failures.view_ended:
                with self._failures.suppress_lost_worker():
                    self._drain()
            if membership is not None:
                finish(membership, self._change_view)
        finally:
            self._finalizer()
            self._context.groups.close()
            self._remove_hooks()
            if membership is not None:
                membership.close()

    def _drain(self) -> None:
        self._engine.drain()
        self.complete()
        if self._programs is not None:
            self._programs.quiesce()
            self._programs.drain()


def _checkpoint(context: AttachContext) -> Checkpoint:
    schedule, programs = context.schedule, None
    if context.programs is not None:
        programs = ProgramState(context.manifest, context.programs, schedule.rank, schedule.workers)
    return Checkpoint(context.manifest, schedule, context.parameters.parameters, context.gradients, programs)


def _sharded_state(context: AttachContext) -> ShardedState:
    scalars = scalar_keys(context.programs) if context.programs is not None else frozenset()
    return ShardedState(context.parameters.parameters, context.sources, scalars)


def _stop(engine: Any, queues: Sequence[Any], failures: FailureMonitor) -> None:
    engine.set_on_backward(None)
    engine.stop()
    for queue in queues:
        if queue is not None:
            queue.stop()
    failures.stop()
