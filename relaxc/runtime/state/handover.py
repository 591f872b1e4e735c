"""How all members of a view come to the same state.

donor.py chooses the donor. Workers that lack its latest result or whose values are damaged, and processes that join,
take over all of the donor's state (handover_messages.py). The others don't wait for that: they go on until an exchange
needs all workers.

A left-out iteration may also have changed something on some workers only. So all workers take over the donor's
counters, the settings of its optimizers, and the user's shared objects.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from relaxc.log import logger
from relaxc.manifest import BodyPlan
from relaxc.runtime.attach_results import Connection, ScheduledPlan
from relaxc.runtime.comm.averaging import average, broadcast_model
from relaxc.runtime.comm.objects import broadcast_object, received_from
from relaxc.runtime.comm.process_groups import ProcessGroups
from relaxc.runtime.execution.plan_programs import PlanPrograms
from relaxc.runtime.membership.membership import Membership
from relaxc.runtime.membership.progress import Progress
from relaxc.runtime.model.training_objects import TrainingObjects
from relaxc.runtime.state.carried_state import CarriedState, skip_iterations
from relaxc.runtime.state.checkpoint import Checkpoint, load_values
from relaxc.runtime.state.donor import DonorChoice, MemberStatus, choose_donor, member_status
from relaxc.runtime.state.entries import KINDS, Key
from relaxc.runtime.state.handover_messages import StateSender, copy_state, receive_state


class Handover:
    """The handover of one view. All members create it together."""

    def __init__(
        self,
        training: TrainingObjects,
        scheduled: ScheduledPlan,
        groups: ProcessGroups,
        membership: Membership,
        progress: Progress,
        carried: CarriedState | None,
    ) -> None:
        """`carried` is this worker's state from the previous view, or None if the worker has just joined."""
        self._training, self._scheduled, self._groups, self._progress = training, scheduled, groups, progress
        status = member_status(carried, progress, membership.iteration)
        statuses = [MemberStatus(*each) for each in groups.gather(status)]
        choice = choose_donor(statuses)
        self._donor, behind, best = choice.donor, choice.behind, statuses[choice.donor]
        _log_choice(choice, statuses, groups.rank)
        if not best.has_state and groups.rank not in behind:  # the run begins, or resumes from a checkpoint
            carried = carried or CarriedState()
            # A checkpoint counts as a result, so a member that returns later can't replace it by an older state.
            last_result = membership.view.number if best.iterations else 0, 0
            progress.take_over(Progress(best.iterations, last_result, progress.asked))
            if best.iterations == 0:
                broadcast_model(training.model, groups)
        is_donor = groups.rank == self._donor
        common = broadcast_object(
            self._common_state(carried) if carried is not None and is_donor else None, self._donor, groups
        )
        with received_from(self._donor):
            common = {key: common[key] for key in self._common_state(CarriedState())}
            Progress(**common["progress"])
        self._sender = None
        if carried is not None and is_donor and behind:
            state = copy_state(training, scheduled.parameters, carried, behind)
            self._sender = StateSender(state, behind, groups, training, progress)
            self._sender.start()
        training.set_settings(common)
        self._common = common
        self._carried = None if groups.rank in behind else carried
        self._latest: dict[str, Any] | None = None
        """The values that the donor has changed while this worker received its state."""
        is_exact = choice.is_exact and not scheduled.manifest.has_asynchronous_exchanges
        self._saved = carried.saved if carried is not None and is_exact else None
        """The plan's state in a checkpoint, if the run continues exactly as it was saved."""
        if not best.has_state:
            self._complete()  # the donor may have no states of programs, which then start from its weights
        if self._saved is None:
            self._restart_mixes()

    def _common_state(self, carried: CarriedState) -> dict[str, Any]:
        """The donor's counters and settings, which all workers take over."""
        counters = {"progress": vars(self._progress), "control": carried.without(KINDS), "backwards": carried.backwards}
        return counters | self._training.copy_settings()

    def restore(self, connection: Connection) -> Connection:
        """Put the state of the run into the new engines of `connection`, and return the connection to train with."""
        carried = self._complete()
        load_values(connection, carried.values_for(connection), carried.backwards)
        if self._saved is not None:
            Checkpoint(self._scheduled, connection).load(self._saved.state)
        if not connection.programs:
            return connection
        self._catch_up(connection.programs)
        if self._sender is None:
            return connection
        return replace(connection, pre_iteration_hook=partial(self._sender.record_iterations, connection.programs))

    def _complete(self) -> CarriedState:
        """Return this worker's part of the plan's state. If it lacks the state of the run, wait for it."""
        if self._carried is None:
            self._carried, self._latest = receive_state(
                self._training, self._scheduled.parameters, self._donor, self._groups
            )
        self._progress.take_over(Progress(**self._common["progress"]))
        values = self._carried.without({"control"}) | self._common["control"]
        return replace(self._carried, values=values, backwards=self._common["backwards"])

    def _catch_up(self, programs: PlanPrograms) -> None:
        """Skip the iterations without an exchange that the donor has made while this worker received its state."""
        latest = self._latest
        if latest is None or self._scheduled.manifest.exchanges_gradients:
            return
        if latest["iterations"] and skip_iterations(programs.lockstep_groups, latest["iterations"]):
            self._progress.iterations += latest["iterations"]
            self._training.set_settings(latest)

    def _restart_mixes(self) -> None:
        """Reset all states of programs that exchange with neighbours, because the neighbours have changed.

        The affected weights are averaged first, because the initial states assume equal weights on all workers.
        """
        scheduled = self._scheduled
        bodies = [scheduled.manifest.bodies[body] for body in scheduled.schedule.bodies]
        parameters = zip(scheduled.parameters.parameters, scheduled.parameters.local, bodies, strict=True)
        restarted = {
            parameter.name: tensor.data for parameter, tensor, body in parameters if depends_on_neighbours(body)
        }
        if restarted:
            carried = self._complete()
            with torch.no_grad():
                average(list(restarted.values()), self._groups)
            kept = {k: v for k, v in carried.values.items() if Key(k).parameter not in restarted}
            self._carried = replace(carried, values=kept)


def _log_choice(choice: DonorChoice, statuses: Sequence[MemberStatus], own_rank: int) -> None:
    """Log each unusual handover, on the donor and on the worker that it concerns."""
    donor = statuses[choice.donor]
    for rank in choice.behind:
        if own_rank not in (rank, choice.donor):
            continue
        if not statuses[rank].is_finite:
            logger.warning("rank %d has values that aren't finite, and takes the state of rank %d", rank, choice.donor)
        elif rank in choice.differing:
            logger.warning("replicas differ: rank %d takes the state of rank %d", rank, choice.donor)
    if own_rank == choice.donor and donor.iterations and not donor.has_state:
        logger.info("the run continues from iteration %d, the checkpoint of rank %d", donor.iterations, own_rank)


def depends_on_neighbours(body: BodyPlan) -> bool:
    """Whether the states of a program are valid only together with the states of the worker's neighbours."""
    program = body.program
    if program is None or all(t.exchange.topology is None for t in program.transfers):
        return False
    codecs = any(t.exchange.codec is not None and t.exchange.codec.states for t in program.transfers)
    return codecs or bool(program.states)
