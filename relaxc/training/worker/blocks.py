"""The `with` blocks of an `AttachedPlan` that change the phase of the loop: swap(), consensus() and join()."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from operator import itemgetter

from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.training.runner.consensus import Tensors
from relaxc.training.runner.join import UnevenInputs
from relaxc.training.runner.plan_runner import PlanRunner
from relaxc.training.worker.guard import guarded
from relaxc.training.worker.hooks import register_module_hooks
from relaxc.training.worker.model_calls import begin_pass
from relaxc.training.worker.phase import PAUSED, Phase
from relaxc.training.worker.worker import Worker


@contextmanager
def swap(worker: Worker) -> Iterator[None]:
    """See AttachedPlan.swap."""
    was_paused = worker.phase in PAUSED
    if not was_paused:
        worker.finish_skipped_step()
        worker.complete()
    worker.training.drop_gathered_weights()
    try:
        with worker.within(worker.phase if was_paused else Phase.SWAPPED):
            yield
    finally:
        worker.training.drop_gathered_weights()
        if not was_paused:
            worker.runner.programs.accept_weights()


@contextmanager
def consensus(worker: Worker) -> Iterator[None]:
    """See AttachedPlan.consensus. The caller is within `swap`."""
    runner = worker.runner
    if worker.phase is Phase.CONSENSUS:
        yield
    elif (call := runner.consensus.collective_call()) is None:
        with worker.within(Phase.CONSENSUS), runner.consensus.replaced({}):
            yield
    else:
        if worker.paced is not None:
            worker.paced.refuse_collective(call)
        try:
            with (
                worker.own_weights(keep_replicated=True),
                worker.within(Phase.CONSENSUS),
                runner.consensus.replaced(_average_replicas(runner, call)),
            ):
                yield
        finally:
            runner.programs.resume_async()


def _average_replicas(runner: PlanRunner, call: str) -> Tensors:
    """Return the average of the replicas, after all asynchronous exchanges have completed. Collective."""
    if runner.join:
        raise ExchangeError(
            "RX0617",
            "consensus() within join(): workers that have run out of batches can't take part",
            "evaluate after the loop, or before join()",
        )
    means = None
    if not runner.is_void:
        with runner.collective(call):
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
    worker.has_uneven_loops = True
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
        worker.runner.writes.accept()  # the plan itself has replaced weights
        _take_longest_progress(worker)


def _take_longest_progress(worker: Worker) -> None:
    """Take the largest iteration count, so that `every` agrees on all workers. Collective."""
    progress = worker.progress
    by_worker = worker.runner.connection.remaining_groups.gather([progress.iterations, progress.asked])
    progress.iterations, progress.asked = max(by_worker, key=itemgetter(0))
