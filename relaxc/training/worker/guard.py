"""Gives up a plan after an error, so that the script can train on without it.

Each hook runs its event through `guarded`, and the reducer passes its errors to `survives`. Both let an error through
unless the worker has an `on_give_up`. Once the plan is given up, the hooks do nothing, and the worker trains alone.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relaxc.errors import ExchangeError
from relaxc.training.runner.misuse import Closure
from relaxc.training.worker.worker import Worker

OF_SCRIPT = "_relaxc_of_script"
"""The attribute that marks an error of the script's closure, which passes through the plan's code."""


def cause_of_failure(worker: Worker) -> str:
    """Return why this worker has given up its plan, or an empty string."""
    return worker.runner.connection.failures.cause


def guarded(event: Callable[..., Any], worker: Worker, *arguments: Any) -> Any:
    """Return `event(worker, *arguments)`, or None if the plan has been given up before or during the call."""
    if cause_of_failure(worker):
        return None
    try:
        return event(worker, *arguments)
    except Exception as error:
        if not survives(worker, error):
            raise
    return None


def survives(worker: Worker, error: BaseException) -> bool:
    """Give up the plan if the worker may go on after this error, and return whether it goes on."""
    if worker.on_give_up is None or worker.runner.is_stopped:
        return False
    if not isinstance(error, Exception) or hasattr(error, OF_SCRIPT):
        return False
    give_up(worker, error)
    return True


def guarded_step(worker: Worker, number: int, closure: Closure | None) -> Closure | None:
    """Call `Worker.before_step` through `guarded`, and return the closure for the optimizer.

    The script's closure runs once for each call by the optimizer, even if the plan fails before or after it.
    """
    if closure is None or worker.on_give_up is None:
        return guarded(Worker.before_step, worker, number, closure)  # type: ignore[no-any-return]
    losses = []

    def for_plan() -> Any:
        try:
            losses.append(closure())
        except Exception as error:
            setattr(error, OF_SCRIPT, True)
            raise
        if cause := cause_of_failure(worker):
            raise ExchangeError("RX0603", cause)  # skips the rest of the plan's event
        return losses[-1]

    with_plan = guarded(Worker.before_step, worker, number, for_plan)

    def for_optimizer() -> Any:
        guarded(lambda _: with_plan(), worker)
        return losses.pop() if losses else closure()

    return for_optimizer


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
    if worker.on_give_up is not None:
        worker.on_give_up(cause_of_failure(worker))
