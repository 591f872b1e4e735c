"""The `with` blocks of an `AttachedPlan` that change the phase of the loop: consensus() and join()."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from operator import itemgetter

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.training.comm.deadlock import LoopEvent
from relaxc.training.runner.consensus import Tensors
from relaxc.training.runner.join import UnevenInputs
from relaxc.training.worker.guard import guarded
from relaxc.training.worker.hooks import register_module_hooks
from relaxc.training.worker.model_calls import begin_pass
from relaxc.training.worker.phase import Phase
from relaxc.training.worker.resume import restart_if_loaded
from relaxc.training.worker.worker import Worker


@contextmanager
def consensus(worker: Worker) -> Iterator[None]:
    """See AttachedPlan.consensus."""
    if worker.phase is Phase.CONSENSUS:
        yield
        return
    runner = worker.runner
    worker.finish_skipped_step()
    worker.training.drop_gathered_weights()
    call = runner.consensus.collective_call()
    try:
        means = {} if call is None else _average_replicas(worker, call)
        with worker.within(Phase.CONSENSUS), runner.consensus.replaced(means):
            yield
    finally:
        runner.programs.resume_async()
        runner.programs.accept_weights()
        worker.training.drop_gathered_weights()


def _average_replicas(worker: Worker, call: str) -> Tensors:
    """Return the average of the replicas, after all asynchronous exchanges have completed. Collective."""
    runner = worker.runner
    if runner.join:
        raise ExchangeError(
            "RX0617",
            "consensus() within join(): workers that have run out of batches can't take part",
            "evaluate after the loop, or before join()",
        )
    restart_if_loaded(worker)
    runner.connection.failures.loop.enter_call(call)
    runner.programs.end_interrupted_steps()
    means = None
    if not runner.is_void:
        with runner.collective(call):
            runner.programs.complete()
            runner.programs.quiesce()
            means = runner.consensus.average(runner.connection.remaining_groups)
    runner.connection.failures.share_void_step()
    if means is not None and not runner.is_void:
        return means
    # A second attempt could wait in vain: other workers may have got the average and gone on.
    logger.warning("consensus() could not average, since the members change: it uses this worker's weights")
    return {}


@contextmanager
def join(worker: Worker) -> Iterator[None]:
    """See AttachedPlan.join."""
    if worker.options.is_fault_tolerant:
        raise ExchangeError(
            "RX0617",
            "join() in a run whose workers come and go",
            "let all loops end by the same condition, such as `while relaxed.iterations < 10_000:`",
        )
    runner = worker.runner
    inputs = guarded(_enter_join, worker)
    handles = [] if runner.programs else register_module_hooks(worker)  # programs have had these hooks since attach
    try:
        with runner.collective():
            yield
        guarded(_leave_join, worker, inputs)
    finally:
        runner.connection.failures.is_behind = inputs is not None and inputs.is_behind
        runner.join = None
        for handle in handles:
            handle.remove()


def _enter_join(worker: Worker) -> UnevenInputs:
    runner = worker.runner
    begin_pass(worker)  # a worker without a batch runs no forward
    runner.checks.replicas.finish()
    inputs = UnevenInputs(
        worker.training, runner.scheduled, runner.connection, runner.replicated_gradients, runner.passes
    )
    runner.join = inputs if inputs.is_synchronous else None
    return inputs


def _leave_join(worker: Worker, inputs: UnevenInputs) -> None:
    with worker.runner.collective():
        worker.finish_skipped_step()
        with worker.within(Phase.SHADOWING):
            inputs.leave()
        _take_longest_progress(worker)


def _take_longest_progress(worker: Worker) -> None:
    """Take the largest iteration count, so that `every` agrees on all workers. Collective."""
    progress = worker.progress
    by_worker = worker.runner.connection.remaining_groups.gather([progress.iterations, progress.asked])
    progress.iterations, progress.asked = max(by_worker, key=itemgetter(0))
    worker.runner.connection.failures.loop.reach(progress.iterations, LoopEvent.NONE)
