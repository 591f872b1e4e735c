"""Lets a worker find out whether all workers want a change before the same pass, without a collective call.

A worker that wants a change appends a proposal to the `FailureLog` in the store, and waits. The other workers train on,
and send nothing:

    all ranks propose before the same pass   The last rank accepts the proposal.
    rank 1 goes past this pass instead       The thread that reads the log on rank 1 rejects the proposal.
"""

from __future__ import annotations

from typing import Any

import msgspec

ACCEPTED = b"accepted"
REJECTED = b"rejected"


class Proposal(msgspec.Struct, frozen=True, order=True, tag=True):
    """Identifies a proposal by its place in the loop."""

    accepted: int = 0
    """The number of accepted proposals so far. It keeps the places apart if a load repeats an iteration."""
    iteration: int = 0
    passes: int = 0
    """The number of earlier passes in the iteration."""

    @property
    def key(self) -> str:
        return f"proposal/{self.accepted}/{self.iteration}/{self.passes}"


class Proposals:
    """Follows the passes of this worker. Only `answer` runs in another thread than the loop."""

    def __init__(self, store: Any, workers: int) -> None:
        self._store = store
        self._workers = workers
        self._next = Proposal()
        """This worker has gone past all earlier places."""
        self._answered: set[Proposal] = set()

    def _reach(self, iteration: int) -> Proposal:
        if iteration != self._next.iteration:
            self._next = Proposal(self._next.accepted, iteration)
        return self._next

    def go_past(self, iteration: int) -> None:
        """Begin a pass of `iteration` without a change."""
        place = self._reach(iteration)
        self._next = Proposal(place.accepted, iteration, place.passes + 1)

    def support(self, iteration: int) -> Proposal:
        """Vote for a change before the next pass. The caller appends the proposal to the log, and awaits `verdict`."""
        proposal = self._reach(iteration)
        if self._store.add(f"{proposal.key}/votes", 1) == self._workers:
            self._store.set(proposal.key, ACCEPTED)
        return proposal

    def verdict(self, proposal: Proposal) -> bool | None:
        """Return whether the proposal is accepted, and go past it. Return None while it is open."""
        if not self._store.check([proposal.key]):
            return None
        is_accepted: bool = self._store.get(proposal.key) == ACCEPTED
        if is_accepted:
            self._next = Proposal(proposal.accepted + 1, proposal.iteration)
        else:
            self.go_past(proposal.iteration)
        return is_accepted

    def answer(self, proposal: Proposal) -> None:
        """Reject a proposal in the log if this worker has gone past it. An earlier verdict stays."""
        if proposal < self._next and proposal not in self._answered:
            self._answered.add(proposal)
            self._store.compare_set(proposal.key, "", REJECTED)
