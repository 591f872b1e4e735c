"""Gives up a plan after an error, so that the script can train on without it."""

from __future__ import annotations

from contextlib import suppress

import torch

from relaxc.training.worker.worker import Worker


def cause_of_failure(worker: Worker) -> str:
    """Return why this worker has given up its plan, or an empty string."""
    return worker.runner.connection.failures.cause


def give_up(worker: Worker, error: Exception | str) -> None:
    """End the exchanges on all workers, and leave this worker's own weights and gradients in the model.

    The hooks stay until `Worker.close`. Without them, FSDP would all-reduce again on this worker alone.

    Args:
        worker: The worker, at any point of its loop.
        error: The error of the plan, or the cause that another worker has reported.

    Raises:
        ExchangeError: (RX0603, RX0604) `error` comes from a lost worker, so DDP would have failed too.
    """
    if cause_of_failure(worker):
        return
    runner = worker.runner
    runner.connection.failures.give_up(error)
    runner.abort()
    for number in range(len(worker.training.optimizers)):
        runner.passes.unhide(number)
    with torch.no_grad(), suppress(Exception):  # The error may recur in a kernel. The weights then stay as they are.
        runner.programs.end_interrupted_steps()
    for programs in runner.programs.per_optimizer:
        with torch.no_grad(), suppress(Exception):
            programs.result.hide(keep_leads=True)
        programs.result.forget()
