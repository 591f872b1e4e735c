"""Detaches a chosen plan. An error on one worker doesn't end the run.

All workers call `leave_plan` between the same two steps. A worker whose plan fails then gives the plan up, which
ends the waits of the other workers. Then all workers vote over the script's own process group, which no failure of a
plan affects.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from relaxc.choice.equalize import make_equal
from relaxc.choice.replicas import first_nonempty
from relaxc.training.worker.guard import cause_of_failure, give_up
from relaxc.training.worker.worker import Worker


def leave_plan(worker: Worker, group: dist.ProcessGroup | None, others: Sequence[Optimizer] = ()) -> None:
    """Detach the plan, and leave equal models and optimizers on all workers, from which DDP or any plan can go on.

    A later `AttachedPlan.detach()` does nothing. `group` is the script's group, as for `make_equal`. `others` are
    optimizers of the model that the plan doesn't follow, since the script has begun to use them after a failure.

    The residuals are dropped. If the plan has failed on any worker, the weights and the optimizers' states are
    averaged. A worker that has missed steps within join() doesn't count then.

    Raises:
        WorkerLost: (RX0603) Another worker is lost.
    """
    try:
        _finish(worker)
        if cause := first_nonempty(cause_of_failure(worker), worker, group):
            give_up(worker, cause)
    finally:
        worker.close()
    if cause:
        is_behind = worker.runner.connection.failures.is_behind
        optimizers = list(dict.fromkeys([*worker.training.optimizers, *others]))
        make_equal(worker.training.model, optimizers, worker.training.scaler, group, is_behind)
        iterations = "" if is_behind else str(worker.progress.iterations)  # The workers' counts differ.
        worker.progress.iterations = int(first_nonempty(iterations, worker, group))


@torch.inference_mode(False)  # training can't write to tensors of inference mode
def _finish(worker: Worker) -> None:
    """Wait for the exchanges in flight, unless the plan has failed."""
    try:
        if not cause_of_failure(worker):
            worker.finish_skipped_step()
            worker.runner.drain()
    except Exception as error:  # noqa: BLE001 - `give_up` raises the errors that end the run
        give_up(worker, error)
