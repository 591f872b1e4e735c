"""Switches a running worker to another plan, or detaches its plan. An error on one worker doesn't end the run.

All workers call these functions between the same two steps. A worker whose plan fails in them gives the plan up, which
ends the waits of the other workers. Then all workers vote over the script's own process group, which no failure of a
plan affects.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from relaxc.choice.equalize import make_equal
from relaxc.choice.replicas import first_nonempty
from relaxc.errors import ExchangeError
from relaxc.training.attach_results import CheckedModel, ScheduledPlan
from relaxc.training.model.callbacks import unfrozen
from relaxc.training.model.parameters import copy_into_weights
from relaxc.training.setup.next_plan import SwitchError
from relaxc.training.state.state import UNSENT_UPDATE, WEIGHT, InFlight, State
from relaxc.training.worker.guard import cause_of_failure, give_up
from relaxc.training.worker.worker import Worker

Prepared = tuple[CheckedModel, ScheduledPlan]


class BrokenSwitchError(ExchangeError):
    """A switch has failed, and the old plan can't go on. All workers get this error, and must call `leave_plan`."""


def switch_plan(worker: Worker, prepared: Prepared) -> None:
    """Restart the worker with the `prepared` plan, from the result of the running plan.

    The new plan sends the values that the old plan has not sent. So a plan with own weights can only be followed by
    another such plan. Before any other plan, call `leave_plan`.

    Raises:
        SwitchError: (RX0601) The new plan could not be connected. The old plan goes on.
        BrokenSwitchError: (RX0601) The old plan has failed or ended. Each model holds its worker's own weights.
        WorkerLost: (RX0603) Another worker is lost.
    """
    checked, scheduled = prepared
    plan, state, refusal = None, None, ""
    with unfrozen(checked.parameters.tensors):
        with _giving_up_after_error(worker):
            try:
                plan = None if cause_of_failure(worker) else worker.connect_plan(checked, scheduled)
            except SwitchError as error:
                refusal = error.message
        cause = _agree_on_failure(worker, worker.options.group)
        if not cause:
            if refusal := first_nonempty(refusal, worker, worker.options.group):
                raise SwitchError("RX0601", refusal)  # The threads of the new connection end when it is freed.
            with _giving_up_after_error(worker):
                state = worker.take(InFlight.FINISH)
                worker.restart(state, plan)
            cause = _agree_on_failure(worker, worker.options.group)
    if cause:
        _write_own_weights(worker, state)
        raise BrokenSwitchError("RX0601", cause)


def leave_plan(worker: Worker, group: dist.ProcessGroup | None, others: Sequence[Optimizer] = ()) -> None:
    """Detach the plan, and leave equal models and optimizers on all workers, from which DDP or any plan can go on.

    A later `AttachedPlan.detach()` does nothing. `group` is the script's group, as for `make_equal`. `others` are
    optimizers of the model that the plan doesn't follow, since the script has begun to use them after a failure.

    - A plan with equal gradients leaves its result as it is. Residuals and delayed gradients are dropped.
    - A plan with own weights finishes its rounds. The model gets the mean of the own weights and the unsent updates,
      and the optimizers' states are averaged.
    - If the plan has failed on any worker, the weights and states are averaged as they are. A worker that has
      missed steps within join() doesn't count.

    Raises:
        WorkerLost: (RX0603) Another worker is lost.
    """
    state = None
    keeps_replicas_equal = worker.runner.scheduled.manifest.keeps_replicas_equal
    try:
        with _giving_up_after_error(worker), torch.inference_mode(False):
            if not cause_of_failure(worker):
                state = _finish(worker, keeps_replicas_equal)
        has_failed = bool(_agree_on_failure(worker, group))
    finally:
        worker.close()
    _write_own_weights(worker, state)
    is_behind = worker.runner.connection.failures.is_behind
    if has_failed or not keeps_replicas_equal:
        optimizers = list(dict.fromkeys([*worker.training.optimizers, *others]))
        make_equal(worker.training.model, optimizers, worker.training.scaler, group, is_behind)
    if has_failed:  # The workers have stopped counting in different steps.
        iterations = "" if is_behind else str(worker.progress.iterations)
        worker.progress.iterations = int(first_nonempty(iterations, worker, group))


def _finish(worker: Worker, keeps_replicas_equal: bool) -> State | None:
    """Wait for the exchanges in flight, and put the result into the model. Return the state, if it has own weights."""
    worker.finish_skipped_step()
    if not keeps_replicas_equal:
        return worker.take(InFlight.FINISH)
    worker.runner.drain()
    worker.runner.leave_result()
    return None


@torch.no_grad()
def _write_own_weights(worker: Worker, state: State | None) -> None:
    """Put the own weights of a finished plan into the model, together with its unsent updates."""
    if state is not None:
        unsent = state.below(UNSENT_UPDATE)
        for name, weights in state.below(WEIGHT).items():
            copy_into_weights({name: weights + unsent.get(name, 0)}, worker.runner.checked.parameters)


@contextmanager
def _giving_up_after_error(worker: Worker) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - `give_up` raises the errors that end the run
        give_up(worker, error)


def _agree_on_failure(worker: Worker, group: dist.ProcessGroup | None) -> str:
    """If any process has given up the plan, give it up here too, and return the cause. Collective."""
    if cause := first_nonempty(cause_of_failure(worker), worker, group):
        give_up(worker, cause)
    return cause
