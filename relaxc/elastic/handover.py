"""How all members of a view come to the same state.

`choose_donor` is pure, so all members choose the same donor. Workers that lack its latest result or whose values are
damaged, and processes that join, take over all of the donor's state (handover_messages.py). The others don't wait for
that: they go on until an exchange needs all workers.

A left-out iteration may also have changed something on some workers only. So all workers take over the donor's
counters, the settings of its optimizers, and the user's shared objects.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch

from relaxc.elastic.handover_messages import StateSender, copy_state, receive_state
from relaxc.elastic.membership import Membership
from relaxc.elastic.protocol import Progress
from relaxc.errors import ExchangeError
from relaxc.log import logger
from relaxc.manifest import BodyPlan
from relaxc.training.attach_results import Connection, ScheduledPlan
from relaxc.training.comm.collectives import average, broadcast_model, broadcast_object, received_from
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.execution.plan_programs import PlanPrograms
from relaxc.training.model.training_objects import TrainingObjects
from relaxc.training.state.carried_state import CarriedState, skip_iterations
from relaxc.training.state.checkpoint import load_values
from relaxc.training.state.entries import KINDS, Key, majority


class MemberStatus(NamedTuple):
    """The state that a worker brings to a view."""

    has_state: bool
    """Whether the worker has trained in the run. False for a new process, and for a worker with a checkpoint."""
    last_result: list[int]
    """The latest result of an exchange that the worker has applied, as in `Progress`."""
    iterations: int
    has_lost_a_round: bool = False
    checksum: int = 0
    """The checksum of the values that must be equal on all workers, or of the weights of a checkpoint with a state."""
    is_finite: bool = True
    is_outvoted: bool = False
    """Whether the worker has found that its values differ from the values of the majority."""


def member_status(carried: CarriedState | None, progress: Progress, iterations: int) -> MemberStatus:
    """Return the status of this worker. `carried` is None if the worker has just joined."""
    if carried is None:
        return MemberStatus(False, [0, 0], iterations)
    if carried.is_loaded:
        return MemberStatus(False, [0, 0], iterations, carried.has_lost_a_round, carried.checksum)
    return MemberStatus(
        True, list(progress.last_result), iterations, carried.has_lost_a_round, carried.checksum, carried.is_finite,
        carried.is_outvoted,
    )  # fmt: skip


class DonorChoice(NamedTuple):
    donor: int
    behind: list[int]
    """The ranks that take over the donor's state."""
    differing: Sequence[int] = ()
    """The ranks that have finished as many iterations as the donor, but have other values."""


def choose_donor(statuses: Sequence[MemberStatus]) -> DonorChoice:
    """Choose a checkpoint that is ahead of the run, else the healthy member that has applied the latest result.

    Raises ExchangeError (RX0701) if the values of all members that have trained aren't finite.
    """
    trained = [rank for rank, status in enumerate(statuses) if status.has_state and status.is_finite]
    loaded = max((status.iterations for status in statuses if not status.has_state), default=0)
    if trained and loaded <= max(statuses[rank].iterations for rank in trained):
        choice = _continue_run(statuses, trained)
    elif loaded or not any(status.has_state for status in statuses):
        choice = _begin_run(statuses, loaded)
    else:
        raise ExchangeError(
            "RX0701", "no member of the run has finite weights and optimizer states any more",
            "resume from the last checkpoint, perhaps with a lower learning rate",
        )  # fmt: skip
    if any(status.has_lost_a_round for status in statuses):
        return DonorChoice(choice.donor, [rank for rank in range(len(statuses)) if rank != choice.donor])
    return choice


def _begin_run(statuses: Sequence[MemberStatus], iterations: int) -> DonorChoice:
    """Choose the first member with a checkpoint of `iterations` iterations, or rank 0 for a new run."""
    donor = next(rank for rank, s in enumerate(statuses) if not s.has_state and s.iterations == iterations)
    best = statuses[donor]
    has_same_checkpoint = [bool(best.checksum) and status == best for status in statuses]
    behind = [rank for rank, is_same in enumerate(has_same_checkpoint) if iterations and rank != donor and not is_same]
    return DonorChoice(donor, behind)


def _continue_run(statuses: Sequence[MemberStatus], trained: Sequence[int]) -> DonorChoice:
    """Choose among the members with the latest result: the most frequent checksum wins, then the most iterations.

    Members without an iteration count last. For example, the run has lost its weights, and the new ranks 0 and 1 have
    waited as members. Rank 2 returns with 500 iterations, and is the donor although ranks 0 and 1 are the majority.
    """
    trained = [rank for rank in trained if statuses[rank].iterations] or trained
    trusted = [rank for rank in trained if not statuses[rank].is_outvoted] or trained
    latest = max(statuses[rank].last_result for rank in trusted)
    voters = [rank for rank in trusted if statuses[rank].last_result == latest]
    checksum = majority([statuses[rank].checksum for rank in voters])
    winners = [rank for rank in voters if statuses[rank].checksum == checksum]
    donor = max(winners, key=lambda rank: statuses[rank].iterations)
    differing = [r for r in voters if r not in winners and statuses[r].iterations == statuses[donor].iterations]
    return DonorChoice(donor, [rank for rank in range(len(statuses)) if rank not in winners], differing)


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
        sent = self._common_state(carried) if carried is not None and is_donor else None
        common = broadcast_object(sent, self._donor, groups)
        with received_from(self._donor):
            common = {key: common[key] for key in self._common_state(CarriedState())}
            Progress(**common["progress"])  # fails if the fields are malformed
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
        if not best.has_state:
            self._complete()  # the donor may have no states of programs, which then start from its weights
        self._restart_mixes()

    def _common_state(self, carried: CarriedState) -> dict[str, Any]:
        """Return the donor's counters and settings, which all workers take over."""
        counters = {"progress": vars(self._progress), "control": carried.without(KINDS), "backwards": carried.backwards}
        return counters | self._training.copy_settings()

    def restore(self, connection: Connection) -> Connection:
        """Put the state of the run into the new engines of `connection`, and return the connection to train with."""
        carried = self._complete()
        load_values(connection, carried.values_for(connection), carried.backwards)
        if not connection.programs:
            return connection
        self._catch_up(connection.programs)
        if self._sender is None:
            return connection
        return replace(connection, pre_iteration_hook=partial(self._sender.record_iterations, connection.programs))

    def _complete(self) -> CarriedState:
        """Return this worker's part of the plan's state. If it lacks the state of the run, wait for it."""
        if self._carried is None:
            parameters = self._scheduled.parameters
            self._carried, self._latest = receive_state(self._training, parameters, self._donor, self._groups)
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
        restarted = {p.name: tensor.data for p, tensor, body in parameters if depends_on_neighbours(body)}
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
