"""Prepares all workers to restart a plan together, after a checkpoint was loaded or an optimizer was replaced."""

from typing import Any

import torch

from relaxc.errors import ExchangeError
from relaxc.model.parameters import gather_over_replica
from relaxc.worker.base_worker import BaseWorker

RESTART_TAG = 17
"""No other message of the group `control` has this tag."""
EARLY_RESTARTS = 10
"""A plan with delayed gradients raises an error after this many restarts in a row without an applied gradient."""


def gather_for_restart(worker: BaseWorker, call: str, value: Any) -> list[Any]:
    """Wait until all workers are about to restart, and return the `value` of each process. Collective.

    `call` names the cause of the restart in errors. No asynchronous round starts until the plan has restarted.

    Raises ExchangeError (RX0603) if another worker trains on instead.
    """
    of_replica = gather_over_replica(value, worker.checked.parameters)
    worker.connection.failures.loop.enter_call(call)
    return gather_from_workers(worker, call, of_replica)


def gather_from_workers(worker: BaseWorker, call: str, values: list[Any], is_needed: bool = True) -> list[Any]:
    """Return the `values` of all workers in one list, or an empty list if no worker needs them. Collective."""
    with worker.connection.collective(call, reraise=True):
        worker.programs.quiesce(applies_received_rounds=False)
        groups = worker.connection.remaining_groups
        # These messages have their own tag. Gloo would pair a collective call with another call of a worker that
        # trains on, and abort the process.
        groups.start_gather(needs := torch.full((groups.workers, 1), is_needed, device="cpu"), RESTART_TAG)
        groups.finish_gather(RESTART_TAG)
        return [each for of_worker in groups.gather(values) for each in of_worker] if needs.any() else []


def prepare_new_start(worker: BaseWorker, call: str) -> None:
    """Give all workers the average of their weights, after `gather_for_restart`. Collective.

    Raises ExchangeError (RX0616) if the plan restarts so often that it applies no gradient.
    """
    _count_restart(worker, call)
    worker.training.drop_gathered_weights()
    with worker.connection.collective(call), worker.metrics.setting_up():
        worker.programs.end_interrupted_steps()
        worker.replica_average.average_weights(worker.connection.remaining_groups)


def _count_restart(worker: BaseWorker, call: str) -> None:
    progress = worker.progress
    delay = max(
        (body.staleness or 0 for body in worker.scheduled.manifest.bodies if body.has_replicated_gradient), default=0
    )
    if steps := progress.iterations - progress.restarted_at:
        progress.early_restarts = progress.early_restarts + 1 if 0 < steps <= delay else 0
    progress.restarted_at = progress.iterations
    if progress.early_restarts >= EARLY_RESTARTS:
        raise ExchangeError(
            "RX0616",
            f"the script has called {call} {EARLY_RESTARTS} times in a row before a delayed gradient could arrive. "
            "Each call restarts the plan, so the model doesn't train",
            "write to the weights with copy_() and keep the optimizer, or take a spec without a delay",
        )
