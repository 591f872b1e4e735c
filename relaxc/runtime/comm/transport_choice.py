"""Chooses between NCCL and Gloo. Each worker gets the votes of all workers, so all make the same choice."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from relaxc.errors import ExchangeError

TRANSPORTS = ("auto", "nccl", "gloo")
MEMBERSHIP = "the run has a membership"
ASKED_FOR_GLOO = 'attach got transport="gloo"'


class Vote(NamedTuple):
    """One worker's request, and its reasons against NCCL. A reason is a clause for the log, or empty."""

    requested: str
    """The argument `transport` of attach."""
    obstacle: str = ""
    """Why NCCL is unsafe or impossible."""
    drawback: str = ""
    """Why Gloo is the better choice, although NCCL would work."""


class TransportChoice(NamedTuple):
    """The chosen transport. `name` is "nccl" or "gloo", and `reason` is a clause for the log."""

    name: str
    reason: str

    def __str__(self) -> str:
        return f"{'NCCL' if self.name == 'nccl' else 'Gloo'}, since {self.reason}"


def check_transport(transport: object, has_membership: bool) -> None:
    """Check the argument of attach before this worker joins others.

    Raises ExchangeError: RX0607 for an unknown transport, RX0625 for NCCL with a membership.
    """
    if transport not in TRANSPORTS:
        raise ExchangeError("RX0607", f"transport = {transport!r}", 'give "auto", "nccl" or "gloo"')
    if transport == "nccl" and has_membership:
        raise _refusal(MEMBERSHIP)


def choose_transport(votes: Sequence[Vote]) -> TransportChoice:
    """Choose NCCL if no worker has a reason against it, and otherwise Gloo. `votes` has one vote for each rank.

    Raises ExchangeError (RX0625) if a worker has asked for NCCL, but some worker can't use it.
    """
    if len(votes) == 1:
        return TransportChoice("gloo", "there is one worker")
    obstacle = _first([ASKED_FOR_GLOO if vote.requested == "gloo" else vote.obstacle for vote in votes])
    if any(vote.requested == "nccl" for vote in votes):
        if obstacle:
            raise _refusal(obstacle)
        return TransportChoice("nccl", 'attach got transport="nccl"')
    if reason := obstacle or _first([vote.drawback for vote in votes]):
        return TransportChoice("gloo", reason)
    return TransportChoice("nccl", "the process group has it and the link has a short delay")


def _first(reasons: Sequence[str]) -> str:
    """Return the first reason that is not empty, with its rank unless all workers have it."""
    if len(set(reasons)) == 1:
        return reasons[0]
    return next(f"{reason} on rank {rank}" for rank, reason in enumerate(reasons) if reason)


def _refusal(obstacle: str) -> ExchangeError:
    return ExchangeError(
        "RX0625", f"NCCL can't carry the exchanges, since {obstacle}",
        "leave out `transport` on all workers; the default takes Gloo here",
    )  # fmt: skip
