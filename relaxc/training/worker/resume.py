"""Saves the state of a plan, and restarts the plan when the script has loaded that state.

The state travels with the optimizers. The entry of each optimizer (state/in_optimizer.py) has `plan`, the hash of the
plan, the fields `iterations`, `open_steps` and `asked` of `Progress`, and the `rung` of a run that chooses its plan.
Between two steps, the first optimizer's entry also has:

    state       this worker's `State`, with the own weights that differ between the models of the workers
    place       this rank, and then the worker of each rank
    part        the position of this process within a sharded worker, and the number of these processes
    checksum    the checksum of the weights in the model
    writes      the script's recent writes to the weights, so that its regular edits are not taken for loads

At the next training pass, the workers decide together how they go on:

    each rank has loaded its own entry     The run continues with the same bits.
    a rank has the entry of another rank   It continues as a copy of that rank. All ranks clear their residuals.
    an entry has no state that fits        The plan starts anew from the weights in the model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from torch.optim import Optimizer

from relaxc.errors import ExchangeError, RelaxError
from relaxc.kinds import Stage
from relaxc.log import logger
from relaxc.training.attach_results import ScheduledPlan
from relaxc.training.comm.collectives import checksum
from relaxc.training.execution.optimizer_programs import Reached
from relaxc.training.model.parameters import gather_over_replica
from relaxc.training.runner.plan_runner import PlanRunner
from relaxc.training.runner.replica_checks import CHECKSUM
from relaxc.training.state.checkpoint import (
    FORMAT,
    INCOMPLETE,
    RUNG,
    USE_OPTIMIZER,
    fit_saved,
    from_state_dict,
    to_state_dict,
)
from relaxc.training.state.counters import with_prefix
from relaxc.training.state.entries import entries
from relaxc.training.state.fitting import depends_on_neighbours, without_residuals
from relaxc.training.state.in_optimizer import LazySavedState, Saved, forget_loads, loaded_entry, state_of_entry
from relaxc.training.state.state import OWN, InFlight, State, UnconfirmedLoad
from relaxc.training.state.taking import own_weights_in_model
from relaxc.training.worker.phase import PAUSED, Phase
from relaxc.training.worker.worker import Worker

OTHER_WEIGHTS = "the model had other weights when the optimizer was saved"


class LoadReport(NamedTuple):
    """Describes the checkpoint that one process has loaded. All processes compare these descriptions."""

    problem: str
    """Why the process has no state that fits the plan, or an empty string."""
    iterations: int
    is_own: bool
    shows_result: bool
    """Whether the model held the result at the save."""
    saved_checksum: int
    checksum: int
    """The checksum of the weights that are in the model now."""


def finished_iterations(worker: Worker) -> int:
    """Return the iterations that the run has finished. After a load, they are the iterations of the checkpoint."""
    training = worker.training
    saved = None if worker.options.is_fault_tolerant else loaded_entry(training.model, training.optimizers)
    shift = 0 if worker.progress.unconfirmed_load is None else worker.progress.unconfirmed_load.shift
    return int(saved["iterations"] if saved else worker.progress.iterations + shift)


# --- saving with the optimizers


def make_entry(worker: Worker, with_state: bool) -> LazySavedState | None:
    """Return the entry for an optimizer's `state_dict()`, or None before the first step."""
    head = _entry_without_state(worker)

    def read() -> Saved:
        # Another thread would race with the next step, and a forked process lacks the threads that exchange.
        is_safe = worker.runner.connection.groups.traffic.is_in_training_thread()
        return head | _read_state(worker) if with_state and is_safe and _entry_without_state(worker) == head else head

    return LazySavedState(read) if head["iterations"] or head["open_steps"] else None


def _entry_without_state(worker: Worker) -> dict[str, Any]:
    progress = worker.progress
    counters = {"iterations": progress.iterations, "open_steps": progress.open_steps, "asked": dict(progress.asked)}
    choice = {**_rung(worker), "heterogeneity": progress.heterogeneity}
    return {"plan": worker.runner.scheduled.manifest.hash, **counters, **choice}


def _rung(worker: Worker) -> dict[str, int]:
    return {} if worker.rung is None else {RUNG: worker.rung}


def _read_state(worker: Worker) -> dict[str, Any]:
    """Return the state, or nothing if the plan has no complete state now. It neither sends nor raises."""
    runner = worker.runner
    if runner.is_stopped or runner.connection.failures.has_failed or not _is_between_steps(worker):
        return {}
    try:
        with runner.collective("optimizer.state_dict()"):
            worker.complete()
            if not runner.writes.expects_load:
                return _entry_of(worker.take(InFlight.KEEP), runner)
    except (RelaxError, RuntimeError) as error:  # A script may save because a worker or a device has failed.
        logger.warning("the optimizer is saved without the plan's state: %s", error)
    return {}


def _is_between_steps(worker: Worker) -> bool:
    """Whether the plan has a complete state. An open iteration has one until it sends anything or reaches a step."""
    if worker.options.is_fault_tolerant or worker.phase not in (Phase.OPEN, Phase.TRAINING):
        return worker.phase is Phase.BETWEEN
    for programs in worker.runner.programs.per_optimizer:
        has_begun = programs.reached is Reached.STARTED and not programs.has_work(Stage.START)
        awaits_step = worker.phase is Phase.TRAINING and programs.backwards
        if awaits_step or not (has_begun or programs.reached is Reached.IDLE):
            return False
    return worker.runner.passes.are_settled


def _entry_of(state: State, runner: PlanRunner) -> dict[str, Any]:
    scheduled = runner.scheduled
    state = state.updated(own_weights_in_model(scheduled, runner.connection))
    for group in runner.programs.lockstep_groups:
        # The workers are in different asynchronous rounds, and must agree on the number of the next one.
        state = state.updated(with_prefix(group, {f"runs/{block}": 0.0 for block in group.async_exchanges}))
    return {
        "state": {"format": FORMAT, "shared": state.shared, "private": state.private, "passes": state.passes},
        "place": _place(scheduled),
        "part": list(scheduled.parameters.part),
        "checksum": int(checksum(scheduled.parameters.local)),
        "writes": runner.writes.recent.history,
    }


def _place(scheduled: ScheduledPlan) -> list[int]:
    return [scheduled.hosts.rank, *scheduled.workers.by_rank]


# --- restarting from a loaded optimizer


def restart_if_loaded(worker: Worker, in_backward: bool = False, optimizers: Sequence[Optimizer] = ()) -> None:
    """Restart the plan if an optimizer was loaded. Collective if the workers share a part of its state.

    `optimizers` are about to replace the worker's optimizers.
    """
    if worker.phase in PAUSED or worker.options.is_chosen:
        return
    optimizers = (*optimizers, *worker.training.optimizers)
    saved = loaded_entry(worker.training.model, optimizers)
    has_other_state = worker.has_loaded_state_dict
    worker.has_loaded_state_dict = False
    if saved is None:
        return
    forget_loads(worker.training.model, optimizers)
    if worker.options.is_fault_tolerant:  # Members can't all return to a checkpoint in the same step.
        if saved and not _is_current(worker, saved):
            logger.warning("a member ignores the plan's state in an optimizer that is loaded after attach")
    elif has_other_state:
        _take_progress(worker, saved)
    elif not saved:
        if not worker.runner.writes.is_regular_optimizer_load(worker.progress.iterations):
            _start_anew(worker, "the loaded optimizer has no state of the plan", in_backward)
    elif _is_current(worker, saved):
        _keep_state(worker.runner)
    elif _has_trained(worker.runner) and _has_only_residuals(worker.runner):
        _resume_alone(worker, saved, in_backward)
    else:
        _resume(worker, saved, in_backward)


def ignore_load_within_step(worker: Worker) -> None:
    """Before a step, forget a load that has only put back the present state, as a script does to change a setting.

    At the next training pass, the loaded entry would be one step old, and the plan would go back to it.
    """
    saved = loaded_entry(worker.training.model, worker.training.optimizers)
    if saved is not None and (_is_current(worker, saved) if saved else not worker.progress.iterations):
        forget_loads(worker.training.model, worker.training.optimizers)


def _has_trained(runner: PlanRunner) -> bool:
    return bool(runner.steps or runner.connection.reducer.iterations)


def _is_current(worker: Worker, saved: Saved) -> bool:
    """Whether the script has put back a copy of the present state. One worker may do that alone."""
    writes = worker.runner.writes
    manifest = worker.runner.scheduled.manifest
    has_other_weights = writes.has_loaded if manifest.shows_one_model else bool(writes.calls)
    is_same_step = (saved["iterations"], saved["open_steps"]) == (
        worker.progress.iterations,
        worker.progress.open_steps,
    )
    return saved["plan"] == manifest.hash and is_same_step and not has_other_weights


def _keep_state(runner: PlanRunner) -> None:
    """Accept weights that were loaded with the optimizer, so that they don't drop the unsent updates."""
    if runner.writes.calls:
        runner.programs.accept_weights()
        runner.writes.accept()


def _take_progress(worker: Worker, saved: Saved) -> None:
    if saved:
        worker.progress.unconfirmed_load = None
        worker.progress.iterations = saved["iterations"]
        worker.progress.open_steps = saved["open_steps"]
        worker.progress.asked = dict(saved["asked"])


def _has_only_residuals(runner: PlanRunner) -> bool:
    return not runner.programs and all(entry.is_residual for entry in entries(runner.connection))


def _resume_alone(worker: Worker, saved: Saved, in_backward: bool) -> None:
    """Load the residuals, which are private, and keep the count of the exchanges, which the workers share.

    So rank 0 may go back to a checkpoint alone, and then broadcast its tensors, as it may with DDP. The
    workers share the count of the iterations too, so it changes only in `confirm_load`.
    """
    runner = worker.runner
    groups = runner.connection.groups
    passes = runner.connection.reducer.iterations
    keys = [f"loaded/{passes}/{saved['iterations']}/{rank}" for rank in range(groups.workers)]
    groups.store.add(keys[groups.rank], 1)  # Unlike `set`, it waits until the store has the key.
    shift = saved["iterations"] - worker.progress.iterations
    worker.progress.unconfirmed_load = UnconfirmedLoad(partial(groups.store.check, keys), shift, saved["asked"])
    state, problem = _check_entry(saved, runner, in_backward)
    if state is None or saved["checksum"] != int(checksum(runner.scheduled.parameters.local)):
        _start_anew(worker, problem or OTHER_WEIGHTS, in_backward)
    else:
        worker.restart(replace(state, passes=passes))
        _log_resume(worker, saved, "the loaded state")


def confirm_load(worker: Worker) -> None:
    """After an exchange of gradients, take the progress of a checkpoint if all workers have loaded it.

    Each worker has taken part in the exchange, so each one that has loaded the checkpoint has written its key.
    """
    load, worker.progress.unconfirmed_load = worker.progress.unconfirmed_load, None
    if load is not None and load.have_all_loaded():
        worker.progress.iterations += load.shift
        worker.progress.asked = dict(load.asked)


def _log_resume(worker: Worker, saved: Saved, source: str) -> None:
    if worker.runner.scheduled.hosts.rank == 0:
        logger.info("the plan resumes at iteration %d from %s", saved["iterations"], source)


def _resume(worker: Worker, saved: Saved, in_backward: bool) -> None:
    if (exchanges := worker.runner.programs.async_exchanges) is not None:
        with worker.runner.collective("optimizer.load_state_dict()"):
            exchanges.quiesce()  # Otherwise a worker could wait for a round, and never reach the gather.
    runner = worker.runner
    scheduled = runner.scheduled
    state, problem = _check_entry(saved, runner, in_backward)
    is_own = saved.get("place") == _place(scheduled)
    shows_result = state is not None and bool(state.below(OWN))
    checksums = saved.get("checksum", 0), int(checksum(scheduled.parameters.local))
    own = LoadReport(problem, saved["iterations"], is_own, shows_result, *checksums)
    offers = [LoadReport(*offer) for offer in _gather(runner, own)]
    _take_progress(worker, {**saved, "iterations": max(offer.iterations for offer in offers)})
    if (obstacle := why_not_resumable(offers, scheduled)) or state is None:
        _start_anew(worker, obstacle, in_backward)
        return
    is_exact = all(offer.is_own for offer in offers)
    worker.restart(state if is_exact else without_residuals(state, runner.connection))
    runner.programs.show_result()  # The replicas are compared next, and only some may have saved after a forward.
    runner.writes.recent.history = saved["writes"]
    runner.checks.replicas.was_loaded = True
    source = "each rank's own state" if is_exact else "the loaded state, without its compression errors"
    _log_resume(worker, saved, source)


def _gather(runner: PlanRunner, value: Any) -> list[Any]:
    """Return the `value` of each process."""
    of_replica = gather_over_replica(value, runner.checked.parameters)
    gathered = []
    with runner.collective("optimizer.load_state_dict()"):
        gathered = runner.connection.remaining_groups.gather(of_replica)
    return [each for values in gathered for each in values]


def _start_anew(worker: Worker, reason: str, in_backward: bool) -> None:
    scheduled = worker.runner.scheduled
    worker.runner.writes.announce_load()
    worker.restart(None, in_backward=in_backward)
    manifest = scheduled.manifest
    has_state = manifest.compresses or any(body.program or body.staleness for body in manifest.bodies)
    has_stepped = finished_iterations(worker) or worker.progress.open_steps
    if has_state and has_stepped and scheduled.hosts.rank == 0:
        logger.info("the plan starts anew from the weights in the model, since %s", reason)


def _check_entry(saved: Saved, runner: PlanRunner, in_backward: bool) -> tuple[State | None, str]:
    """Return the state in an entry, or the reason why it doesn't fit. Nothing changes yet."""
    scheduled = runner.scheduled
    if saved["plan"] != scheduled.manifest.hash:
        return None, "the optimizer was saved with another plan"
    if "state" not in saved:
        return None, "the optimizer was saved without a complete state of the plan, for example within a step"
    if in_backward:
        return None, "relaxc has seen no forward pass between the load and backward()"
    if saved["state"]["format"] != FORMAT or saved["part"] != list(scheduled.parameters.part):
        return None, "the state belongs to another shard or version of relaxc"
    state = state_of_entry(saved)
    if saved["place"] != _place(scheduled):
        state = without_residuals(state, runner.connection)
    try:
        return fit_saved(state, scheduled, runner.connection), ""
    except ExchangeError as error:
        return None, error.message


def why_not_resumable(offers: Sequence[LoadReport], scheduled: ScheduledPlan) -> str:
    """Return why the workers can't go on from the states that they have loaded, or an empty string."""
    is_asynchronous = scheduled.manifest.has_asynchronous_exchanges
    if problem := next((offer.problem for offer in offers if offer.problem), ""):
        return problem
    if len({offer.iterations for offer in offers}) > 1 and not is_asynchronous:
        return "the ranks have loaded optimizers of different steps"
    # A script may save the model only on rank 0, and an optimizer on each rank.
    saved_models = {(offer.shows_result, offer.saved_checksum) for offer in offers}
    if any((offer.shows_result, offer.checksum) not in saved_models for offer in offers):
        return OTHER_WEIGHTS
    # With choco, rank 0 has a copy of rank 1's weights. The copy is wrong if rank 1 continues from another state.
    is_exact = all(offer.is_own for offer in offers) and not is_asynchronous
    if not is_exact and any(map(depends_on_neighbours, scheduled.manifest.bodies)):
        return "the states of this spec are valid only together with the exact states of the neighbours"
    return ""


# --- `AttachedPlan.state_dict`, for torch.distributed.checkpoint and for other numbers of workers


def state_dict(worker: Worker) -> dict[str, Any]:
    """See AttachedPlan.state_dict."""
    runner = worker.runner
    if not runner.is_void:
        with runner.collective():
            worker.finish_skipped_step()
            worker.complete()
            if worker.phase not in PAUSED:
                worker.handle_writes()
            runner.programs.quiesce()
            state = worker.take(InFlight.KEEP)
            if runner.programs.async_exchanges is not None:
                # A worker that continued now could complete a round that a slower worker would still save as applied.
                runner.programs.async_exchanges.barrier()
                runner.programs.resume_async()
            values = to_state_dict(state, runner.scheduled, runner.connection)
            return values | runner.checks.resumed.checksums() | _rung(worker)
    logger.warning("the members of the run are changing, so this state_dict() can't be loaded")
    return {INCOMPLETE: 1}


def load_state_dict(worker: Worker, values: Mapping[str, Any]) -> None:
    """See AttachedPlan.load_state_dict."""
    # A restarted worker would return to the checkpoint while the other members train on.
    if worker.options.is_fault_tolerant and worker.progress.iterations:
        message = "with a membership, load_state_dict() can't be called after the run has begun to train"
        raise ExchangeError("RX0606", message, USE_OPTIMIZER)
    runner = worker.runner
    without_checksums = {key: value for key, value in values.items() if not key.startswith(CHECKSUM)}
    worker.restart(from_state_dict(without_checksums, runner.scheduled, runner.connection))
    runner.checks.replicas.was_loaded = True
    runner.checks.resumed.expect(values)
    worker.has_loaded_state_dict = True
