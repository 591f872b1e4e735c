"""Chooses the member whose state the run continues with. This module is pure: all members reach the same result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from relaxc.errors import ExchangeError
from relaxc.runtime.membership.progress import Progress
from relaxc.runtime.state.carried_state import CarriedState
from relaxc.runtime.state.replica_values import majority


class MemberStatus(NamedTuple):
    """The state that a worker brings to a view."""

    has_state: bool
    """Whether the worker has trained in the run. False for a new process, and for a worker with a checkpoint."""
    last_result: list[int]
    """The latest result of an exchange that the worker has applied, as in `Progress`."""
    iterations: int
    has_lost_a_round: bool = False
    checksum: int = 0
    """The checksum of the values that must be equal on all workers."""
    is_finite: bool = True
    is_outvoted: bool = False
    """Whether the worker has found that its values differ from the values of the majority."""
    checkpoint: str = ""
    """The name of the checkpoint that the worker has loaded."""
    place: list[int] = []  # noqa: RUF012 - a tuple would arrive as a list
    """The rank that saved this worker's files of the checkpoint, and the number of workers at that time."""


def member_status(carried: CarriedState | None, progress: Progress, iterations: int) -> MemberStatus:
    """Return the status of this worker. `carried` is None if the worker has just joined."""
    if carried is None:
        return MemberStatus(False, [0, 0], iterations)
    if (saved := carried.saved) is not None:
        place = [saved.rank, saved.workers]
        return MemberStatus(False, [0, 0], iterations, carried.has_lost_a_round, checkpoint=saved.name, place=place)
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
    is_exact: bool = False
    """Whether each member has loaded the files that its rank saved, so that the run continues with the same bits."""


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
    if any(status.has_lost_a_round for status in statuses) and not choice.is_exact:
        return DonorChoice(choice.donor, [rank for rank in range(len(statuses)) if rank != choice.donor])
    return choice


def _begin_run(statuses: Sequence[MemberStatus], iterations: int) -> DonorChoice:
    """Choose the first member with a checkpoint of `iterations` iterations, or rank 0 for a new run."""
    donor = next(rank for rank, s in enumerate(statuses) if not s.has_state and s.iterations == iterations)
    name = statuses[donor].checkpoint
    has_same_checkpoint = [bool(name) and status.checkpoint == name for status in statuses]
    behind = [rank for rank, is_same in enumerate(has_same_checkpoint) if iterations and rank != donor and not is_same]
    is_exact = not behind and all(s.place == [rank, len(statuses)] for rank, s in enumerate(statuses))
    return DonorChoice(donor, behind, is_exact=is_exact)


def _continue_run(statuses: Sequence[MemberStatus], trained: Sequence[int]) -> DonorChoice:
    """Choose among the members with the latest result: the most frequent checksum wins, then the most iterations."""
    # The new workers of a run that has lost its weights have been members, but have made no iteration.
    trained = [rank for rank in trained if statuses[rank].iterations] or trained
    trusted = [rank for rank in trained if not statuses[rank].is_outvoted] or trained
    latest = max(statuses[rank].last_result for rank in trusted)
    voters = [rank for rank in trusted if statuses[rank].last_result == latest]
    checksum = majority([statuses[rank].checksum for rank in voters])
    winners = [rank for rank in voters if statuses[rank].checksum == checksum]
    donor = max(winners, key=lambda rank: statuses[rank].iterations)
    differing = [r for r in voters if r not in winners and statuses[r].iterations == statuses[donor].iterations]
    return DonorChoice(donor, [rank for rank in range(len(statuses)) if rank not in winners], differing)
