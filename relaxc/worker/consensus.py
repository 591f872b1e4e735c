"""Temporarily replaces the weights by the average of all workers."""

from collections.abc import Iterator
from contextlib import contextmanager

from relaxc.base.log import logger, warn_once
from relaxc.comm.failure_detector import ALL_MUST_CALL, CONSENSUS
from relaxc.worker.base_worker import Phase
from relaxc.worker.checkpoint_loading import restart_if_loaded
from relaxc.worker.replica_average import Tensors
from relaxc.worker.worker import Worker


@contextmanager
def consensus(worker: Worker) -> Iterator[None]:
    """See AttachedPlan.consensus."""
    if worker.phase is Phase.CONSENSUS:
        yield
        return
    worker.skip_if_gradients_dropped()
    worker.training.drop_gathered_weights()
    call = worker.replica_average.collective_call()
    try:
        means = {} if call is None else _average_replicas(worker, call)
        with worker.within(Phase.CONSENSUS), worker.replica_average.replaced(means):
            yield
    finally:
        worker.programs.resume_async()
        worker.programs.accept_weights()
        worker.training.drop_gathered_weights()


def _average_replicas(worker: Worker, call: str) -> Tensors:
    """Return the average of the replicas, after all asynchronous exchanges have completed. Collective."""
    restart_if_loaded(worker)
    worker.connection.failures.loop.enter_call(call)
    worker.programs.end_interrupted_steps()
    means = None
    if not worker.is_step_aborted:
        with worker.connection.collective(call):
            worker.programs.complete()
            worker.programs.quiesce()
            with worker.metrics.setting_up():
                means = worker.replica_average.average(worker.connection.remaining_groups)
    worker.connection.failures.share_aborted_step()
    if means is not None and not worker.is_step_aborted:
        if worker.connection.groups.workers > 1 and worker.connection.remaining_groups.workers == 1:
            warn_once(f"{CONSENSUS} uses only this worker's weights, since the others have exited: {ALL_MUST_CALL}")
        return means
    # A second attempt could wait in vain: other workers may have got the average and gone on.
    logger.warning("consensus() could not average, since the members change: it uses this worker's weights")
    return {}
