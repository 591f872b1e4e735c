"""Saves the state of a plan with its optimizers, and restarts the plan when the script has loaded an optimizer.

The entry of each optimizer (state/in_optimizer.py) has `plan`, the hash of the plan, the `iterations` and `asked` of
`Progress`, and the `rung` of a run that chooses its plan. Between two steps, the first optimizer's entry also has:

    state       this worker's `PlanState.flat_state()`
    checksum    the checksum of the weights in the model
    weights     this worker's own weights by name, for the parameters that differ between the models of the workers

At the next training pass, the workers decide together how they go on:

    each rank has loaded its own entry     The run continues with the same bits.
    a rank has the entry of another rank   It continues as a copy of that rank. All ranks clear their residuals.
    an entry has no state that fits        The plan starts anew from the weights in the model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from relaxc.elastic.handover import depends_on_neighbours
from relaxc.errors import ExchangeError, RelaxError
from relaxc.log import logger
from relaxc.training.comm.collectives import checksum
from relaxc.training.model.parameters import gather_over_replica
from relaxc.training.state.checkpoint import RUNG, LoadedValues, PlanState, copy_into_weights, flat_weights
from relaxc.training.state.entries import entries
from relaxc.training.state.in_optimizer import LazyEntry, Saved, carrier_of, forget_loads, loaded_entry
from relaxc.training.state.initial_state import reset_state
from relaxc.training.worker.hooks import weak_call
from relaxc.training.worker.iteration import Phase

if TYPE_CHECKING:
    from relaxc.training.attach_results import Connection, ScheduledPlan

OTHER_WEIGHTS = "the model had other weights when the optimizer was saved"


class Offer(NamedTuple):
    """What one process has loaded."""

    problem: str
    """Why the process has no state that fits the plan, or an empty string."""
    iterations: int
    is_own: bool
    saved_checksum: int
    checksum: int
    """The checksum of the weights that are in the model now."""


class Resumer:
    """Connects the optimizers of an `Attachment` with its state."""

    def __init__(self, attachment: Any, restarts: bool) -> None:
        """Without `restarts`, the workers can't go back together, and a load is only reported."""
        self._attachment, self._restarts = attachment, restarts
        self._optimizers = attachment.checked.training.optimizers
        self.has_other_state = False
        """Whether `AttachedPlan.load_state_dict` was called since the last pass. Its state has priority."""
        for number, optimizer in enumerate(self._optimizers):
            carrier_of(optimizer).make_entry = partial(weak_call(self._make_entry), number == 0)

    def remove(self) -> None:
        for optimizer in self._optimizers:
            carrier_of(optimizer).make_entry = None

    @property
    def iterations(self) -> int:
        """The iterations that the run has finished. After a load, they are the iterations of the checkpoint."""
        saved = loaded_entry(self._optimizers) if self._restarts else None
        return int(saved["iterations"] if saved else self._attachment.progress.iterations)

    # --- saving

    def _head(self) -> dict[str, Any]:
        attachment, progress = self._attachment, self._attachment.progress
        counters = {"iterations": progress.iterations, "asked": dict(progress.asked)}
        return {"plan": attachment.scheduled.manifest.hash, **counters, **attachment.choice}

    def _make_entry(self, with_state: bool) -> LazyEntry | None:
        head, thread = self._head(), threading.get_ident()

        def read() -> Saved:
            is_unchanged = threading.get_ident() == thread and self._head() == head
            return head | self._read_state() if with_state and is_unchanged else head

        return LazyEntry(read) if head["iterations"] else None

    def _read_state(self) -> dict[str, Any]:
        """Return the state, or nothing if the plan has no complete state now. It neither sends nor raises."""
        attachment, iteration = self._attachment, self._attachment.iteration
        if attachment.is_detached or attachment.connection.failures.view_ended or iteration.phase is not Phase.BETWEEN:
            return {}
        try:
            with attachment.collective("optimizer.state_dict()"):
                iteration.complete_deferred()
                if not iteration.writes.has_loaded:
                    return _state_with_weights(attachment.scheduled, attachment.connection)
        except (RelaxError, RuntimeError) as error:  # A script may save because a worker or a device has failed.
            logger.warning("the optimizer is saved without the plan's state: %s", error)
        return {}

    # --- restarting

    def before_pass(self, in_backward: bool = False, allows_rung: Callable[[int], bool] | None = None) -> None:
        """Restart the plan if an optimizer was loaded. Collective if the workers share a part of its state.

        With `allows_rung`, a run that chooses its plan changes to the saved rung, if that rung is allowed.
        """
        if self._attachment.iteration.paused:
            return
        saved, has_other_state = loaded_entry(self._optimizers), self.has_other_state
        self.has_other_state = False
        if saved is None:
            return
        forget_loads(self._optimizers)
        if not self._restarts:
            if saved and not self._is_current(saved):
                logger.warning("a member ignores the plan's state in an optimizer that is loaded after attach")
        elif has_other_state:
            self._take_progress(saved)
        elif not saved:
            self._start_anew("the loaded optimizer has no state of the plan", in_backward)
        elif self._is_current(saved):
            self._keep_state()
        elif self._attachment.iteration.steps and _has_only_residuals(self._attachment.connection):
            self._restart_alone(saved, in_backward)
        else:
            self._restart(saved, in_backward, allows_rung)

    def _is_current(self, saved: Saved) -> bool:
        """Whether the script has put back a copy of the present state. One worker may do that alone."""
        writes, manifest = self._attachment.iteration.writes, self._attachment.scheduled.manifest
        has_other_weights = writes.has_loaded if manifest.shows_one_model else bool(writes.calls)
        is_same_step = saved["plan"] == manifest.hash and saved["iterations"] == self._attachment.progress.iterations
        return is_same_step and not has_other_weights

    def _keep_state(self) -> None:
        """Accept a copy of the weights that was loaded too. Loaded alone, it would drop the unsent updates."""
        if self._attachment.iteration.writes.calls:
            self._attachment.connection.programs.accept_weights()
            self._attachment.iteration.writes.accept()

    def _take_progress(self, saved: Saved) -> None:
        if saved:
            self._attachment.iteration.continue_from(saved["iterations"], dict(saved["asked"]))

    def _restart_alone(self, saved: Saved, in_backward: bool) -> None:
        """Load the residuals, and keep the count of the exchanges, which the workers share.

        So rank 0 may go back to a checkpoint alone, and then broadcast its tensors, as it may with DDP.
        """
        attachment, scheduled = self._attachment, self._attachment.scheduled
        state = PlanState(scheduled, attachment.connection)
        values, problem = _read_values(saved, state, scheduled, in_backward)
        self._take_progress(saved)
        if values is None or saved["checksum"] != int(checksum(scheduled.parameters.local)):
            self._start_anew(problem or OTHER_WEIGHTS, in_backward)
            return
        state.write(values._replace(passes=attachment.connection.reducer.iterations))
        attachment.iteration.writes.accept()
        attachment.iteration.passes.forget()

    def _restart(self, saved: Saved, in_backward: bool, allows_rung: Callable[[int], bool] | None) -> None:
        attachment = self._attachment
        if (exchanges := attachment.connection.programs.async_exchanges) is not None:
            with attachment.collective("optimizer.load_state_dict()"):
                exchanges.quiesce()  # Otherwise a worker could wait for a round, and never reach the gather.
        if allows_rung and attachment.choice and allows_rung(rung := min(self._gather(saved.get(RUNG, -1)))):
            attachment.take_saved_rung(rung)
        scheduled, state = attachment.scheduled, PlanState(attachment.scheduled, attachment.connection)
        values, problem = _read_values(saved, state, scheduled, in_backward)
        is_own = values is not None and state.is_own(saved["state"])
        sums = saved.get("checksum", 0), int(checksum(scheduled.parameters.local))
        offers = [Offer(*offer) for offer in self._gather(Offer(problem, saved["iterations"], is_own, *sums))]
        self._take_progress({**saved, "iterations": max(offer.iterations for offer in offers)})
        if (obstacle := find_obstacle(offers, scheduled)) or values is None:
            self._start_anew(obstacle, in_backward)
            return
        is_exact = all(offer.is_own for offer in offers)
        copy_into_weights(saved["weights"], scheduled.parameters)
        state.write(values if is_exact else values.without_residuals())
        attachment.iteration.state_loaded({})
        if scheduled.hosts.rank == 0:
            source = "each rank's own state" if is_exact else "the loaded state, without its compression errors"
            logger.info("the plan resumes at iteration %d from %s", saved["iterations"], source)

    def _gather(self, value: Any) -> list[Any]:
        """Return the `value` of each process."""
        attachment = self._attachment
        of_replica, gathered = gather_over_replica(value, attachment.checked.parameters), []
        with attachment.collective("optimizer.load_state_dict()"):
            gathered = attachment.remaining_groups.gather(of_replica)
        return [each for values in gathered for each in values]

    def _start_anew(self, reason: str, in_backward: bool) -> None:
        attachment = self._attachment
        attachment.iteration.writes.announce_load()
        reset_state(attachment.scheduled, attachment.connection, in_backward)
        attachment.iteration.writes.accept()
        attachment.iteration.passes.forget()
        manifest = attachment.scheduled.manifest
        has_state = manifest.compresses or any(body.program or body.staleness for body in manifest.bodies)
        if has_state and attachment.progress.iterations and attachment.scheduled.hosts.rank == 0:
            logger.info("the plan starts anew from the weights in the model, since %s", reason)


def _has_only_residuals(connection: Connection) -> bool:
    return not connection.programs and all(entry.is_residual for entry in entries(connection))


def _state_with_weights(scheduled: ScheduledPlan, connection: Connection) -> dict[str, Any]:
    state, parameters = PlanState(scheduled, connection).flat_state(), scheduled.parameters
    shown = {
        p.number for result in connection.programs.result_buckets if result.is_shown for p in result.bucket.members
    }
    weights = {
        parameter.name: flat_weights(tensor).to("cpu", copy=True)
        for parameter, tensor, body in zip(
            parameters.parameters, parameters.local, scheduled.schedule.bodies, strict=True
        )
        if scheduled.manifest.bodies[body].replication != "replicated" and parameter.number not in shown
    }
    return {"state": state, "checksum": int(checksum(parameters.local)), "weights": weights}


@torch.no_grad()
def _read_values(
    saved: Saved, state: PlanState, scheduled: ScheduledPlan, in_backward: bool
) -> tuple[LoadedValues | None, str]:
    """Return the values of an entry, or the reason why they don't fit. Nothing changes yet."""
    if saved["plan"] != scheduled.manifest.hash:
        return None, "the optimizer was saved with another plan"
    if "state" not in saved:
        return None, "the optimizer was saved without a complete state of the plan, for example within a step"
    if in_backward:
        return None, "relaxc has seen no forward pass between the load and backward()"
    try:
        return state.read_flat(saved["state"]), ""
    except ExchangeError as error:
        return None, error.message


def find_obstacle(offers: Sequence[Offer], scheduled: ScheduledPlan) -> str:
    """Return why the workers can't go on from the states that they have loaded, or an empty string."""
    is_asynchronous = scheduled.manifest.has_asynchronous_exchanges
    if problem := next((offer.problem for offer in offers if offer.problem), ""):
        return problem
    if len({offer.iterations for offer in offers}) > 1 and not is_asynchronous:
        return "the ranks have loaded optimizers of different steps"
    # A script may save the model only on rank 0, and an optimizer on each rank.
    if not {offer.checksum for offer in offers} <= {offer.saved_checksum for offer in offers}:
        return OTHER_WEIGHTS
    # With choco, rank 0 has a copy of rank 1's weights. The copy is wrong if rank 1 continues from another state.
    is_exact = all(offer.is_own for offer in offers) and not is_asynchronous
    if not is_exact and any(map(depends_on_neighbours, scheduled.manifest.bodies)):
        return "the states of this spec are valid only together with the exact states of the neighbours"
    return ""
