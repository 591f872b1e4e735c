"""Resumes or restarts a plan after the script has loaded a checkpoint.

checkpoint_saving.py describes the checkpoint's entries.

In the first training forward pass after the model or an optimizer was loaded, the workers agree on how to resume:

    each rank has loaded its own entry     The run resumes with bitwise identical results.
    a rank has the entry of another rank   It continues as a copy of that rank. All residuals are cleared.
    a rank has no entry that fits          The plan restarts from the average of the weights in the models.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from relaxc.base.log import logger, warn_once
from relaxc.errors import ExchangeError
from relaxc.model.parameters import gather_over_replica, is_first_process
from relaxc.worker.attach_results import ScheduledPlan
from relaxc.worker.base_worker import BaseWorker, Phase
from relaxc.worker.checks.replica_checks import CHECKSUM
from relaxc.worker.restart_agreement import gather_for_restart, prepare_new_start
from relaxc.worker.state.for_new_workers import depends_on_neighbours, without_residuals
from relaxc.worker.state.in_optimizer import Saved, forget_loads, loaded_entry, state_of_entry
from relaxc.worker.state.state import State
from relaxc.worker.state.state_dict_format import (
    FORMAT,
    USE_OPTIMIZER,
    fit_saved,
    from_state_dict,
)

LOAD = "load_state_dict()"
FIRST_WRITE = "a function that changes the weights"


class LoadReport(NamedTuple):
    """Describes the checkpoint that one process has loaded. All processes compare these descriptions."""

    problem: str
    """Why the process has no state that fits the plan, or an empty string."""
    iterations: int
    """The iterations of the entry, or -1 without an entry."""
    is_own: bool
    saved_checksum: int
    checksum: int
    """The checksum of the weights that are in the model now."""


def finished_iterations(worker: BaseWorker) -> int:
    """Return the iterations that the run has finished. After a load, they are the iterations of the checkpoint."""
    training = worker.training
    saved = None if worker.options.is_fault_tolerant else loaded_entry(training.model, training.optimizers)
    return int(saved["iterations"] if saved else worker.progress.iterations)


# --- restarting after a load


def restart_if_loaded(worker: BaseWorker, follows_pass: bool = False) -> None:
    """Restart the plan if the script has loaded the model or an optimizer, or has changed the initial weights.

    The restart is collective, unless the plan only compresses gradients and no state of it was loaded.
    `follows_pass` says that the backward pass of this step has already run, so a saved state would come too late.
    """
    training = worker.training
    if worker.phase is Phase.CONSENSUS:
        return
    saved = loaded_entry(training.model, training.optimizers)
    has_weights, has_state = worker.loads.weights, worker.loads.plan_state
    worker.loads.weights = worker.loads.plan_state = False
    is_loaded = saved is not None or has_weights
    if not is_loaded and not _has_changed_initial_weights(worker):
        return
    forget_loads(training.model, training.optimizers)
    if worker.options.is_fault_tolerant:  # Members can't all return to a checkpoint in the same step.
        warn_once("a member's plan doesn't restart after a load, so load a checkpoint before attach")
    elif has_state:
        _take_progress(worker, saved or {})
    elif not saved and worker.scheduled.manifest.only_compresses_gradients:
        worker.restart(None)
    else:
        _restart_together(worker, saved or {}, follows_pass, LOAD if is_loaded else FIRST_WRITE)


def _has_changed_initial_weights(worker: BaseWorker) -> bool:
    """Whether the script has changed the weights of any shard between attach and the first training pass."""
    if (first := worker.loads.first_checksum) is None:
        return False
    return any(gather_over_replica(worker.weights_checksum() != first, worker.checked.parameters))


def _take_progress(worker: BaseWorker, saved: Saved) -> None:
    if saved:
        worker.progress.iterations = saved["iterations"]
        worker.progress.last_due = dict(saved.get("last_due", {}))


def _restart_together(worker: BaseWorker, saved: Saved, follows_pass: bool, call: str) -> None:
    """Continue from the entries that the workers have loaded, or else start anew.

    `saved` is empty without an entry. `call` names the cause of the restart in errors.
    """
    scheduled = worker.scheduled
    state, problem = _check_entry(saved, worker, follows_pass)
    is_own = saved.get("place") == scheduled.place
    checksums = saved.get("checksum", 0), worker.weights_checksum()
    own = LoadReport(problem, saved.get("iterations", -1), is_own, *checksums)
    reports = [LoadReport(*report) for report in gather_for_restart(worker, call, own)]
    if all(report.iterations >= 0 for report in reports):
        _take_progress(worker, {**saved, "iterations": max(report.iterations for report in reports)})
    if (reason := why_not_resumable(reports, scheduled)) or state is None:
        prepare_new_start(worker, call)
        worker.restart(None)
        event = f"the plan starts anew from the weights in the model, since {reason}"
    elif all(report.is_own for report in reports):
        worker.restart(state)
        event = "the plan resumes from each rank's own state"
    else:
        worker.restart(without_residuals(state, scheduled, worker.connection))
        event = "the plan resumes from the loaded state, without its compression errors"
    worker.checks.replicas.was_loaded = True
    if worker.progress.iterations and is_first_process(scheduled.hosts.rank, scheduled.parameters):
        logger.info("step %d: %s", worker.progress.iterations, event)


def _check_entry(saved: Saved, worker: BaseWorker, follows_pass: bool) -> tuple[State | None, str]:
    """Return the state in an entry, or the reason why it doesn't fit. Nothing changes yet."""
    scheduled = worker.scheduled
    if not saved:
        return None, "the script has called load_state_dict() without a state of the plan"
    if saved["plan"] != scheduled.manifest.hash:
        return None, "the optimizer was saved with another plan"
    if "state" not in saved:
        return None, "the optimizer was saved without a complete state of the plan, for example within a step"
    if follows_pass:
        return None, "relaxc has seen no forward pass between the load and the step"
    if saved["state"]["format"] != FORMAT or saved["part"] != list(scheduled.parameters.part):
        return None, "the state belongs to another shard or version of relaxc"
    state = state_of_entry(saved)
    if saved["place"] != scheduled.place:
        state = without_residuals(state, scheduled, worker.connection)
    try:
        return fit_saved(state, scheduled, worker.connection), ""
    except ExchangeError as error:
        return None, error.message


def why_not_resumable(reports: Sequence[LoadReport], scheduled: ScheduledPlan) -> str:
    """Return why the workers can't go on from the states that they have loaded, or an empty string."""
    is_asynchronous = scheduled.manifest.has_asynchronous_exchanges
    if problem := next((report.problem for report in reports if report.problem), ""):
        return problem
    if len({report.iterations for report in reports}) > 1 and not is_asynchronous:
        return "the ranks have loaded optimizers of different steps"
    # A script may save the model only on rank 0, and an optimizer on each rank.
    if not {report.checksum for report in reports} <= {report.saved_checksum for report in reports}:
        return "the model had other weights when the optimizer was saved"
    # With choco, rank 0 has a copy of rank 1's weights. The copy is wrong if rank 1 continues from another state.
    is_exact = all(report.is_own for report in reports) and not is_asynchronous
    if not is_exact and any(map(depends_on_neighbours, scheduled.manifest.bodies)):
        return "the states of this spec are valid only together with the exact states of the neighbours"
    return ""


# --- `AttachedPlan.load_state_dict`, for torch.distributed.checkpoint and for other numbers of workers


def load_state_dict(worker: BaseWorker, values: Mapping[str, Any]) -> None:
    """See AttachedPlan.load_state_dict."""
    # A restarted worker would return to the checkpoint while the other members train on.
    if worker.options.is_fault_tolerant and worker.progress.iterations:
        message = "in elastic training, load_state_dict() can't be called after the run has begun to train"
        raise ExchangeError("RX0606", message, USE_OPTIMIZER)
    without_checksums = {key: value for key, value in values.items() if not key.startswith(CHECKSUM)}
    worker.restart(from_state_dict(without_checksums, worker.scheduled, worker.connection))
    worker.checks.replicas.was_loaded = True
    worker.checks.resumed.expect(values)
    worker.loads.plan_state = True


# --- `relaxc.Exchange`, whose worker has neither a model nor an optimizer


def resume_tensors(worker: BaseWorker, saved: Mapping[str, Any] | None) -> None:
    """Continue from a saved state, or from step 0 if this process has loaded none. Collective.

    Random numbers depend on the step, so processes at different steps would decode each other's messages wrongly.
    Raises ExchangeError (RX0606) on all processes if their steps differ, or if the state of any doesn't fit.
    """
    scheduled, connection = worker.scheduled, worker.connection
    state = error = None
    try:
        state = None if saved is None else from_state_dict(saved, scheduled, connection)
    except ExchangeError as caught:
        error = caught
    own = "a state that doesn't fit" if error else f"the state of step {0 if state is None else state.passes}"
    with connection.collective():
        loaded = connection.groups.gather(own)
    if error:
        raise error
    for rank, other in enumerate(loaded):
        if other != own:
            message = f"rank {connection.groups.rank} has {own}, and rank {rank} has {other}"
            raise ExchangeError("RX0606", message, "load states of the same step on all processes")
    if state is not None:
        worker.restart(state)
