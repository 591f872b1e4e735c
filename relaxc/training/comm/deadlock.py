"""Finds the deadlock that can follow a step that one worker has skipped alone, for example for its own loss.

The plan counts a skipped step as an iteration. A loop that counts only real steps therefore makes its own collective
calls in different iterations. For example, rank 1 has skipped 2 steps, and the loop averages its loss after 10 steps:

    rank 0   has finished 10 iterations   has made 1 call    waits in the script's all-reduce for rank 1
    rank 1   is in its 12th iteration     has made 0 calls   waits in the plan for rank 0's 11th iteration

A worker whose loop stands still writes its position to the store. A worker that waits in the plan reads the positions
of the awaited workers. A slow worker is behind too, but it has not made more collective calls.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any

import msgspec

from relaxc.training.comm.proposals import Proposals

STALL = 5.0
"""Seconds for which the loop stands still before a worker uses the store, and seconds between two such uses."""
SKIP_HELP = (
    "count a skipped step like any other step, and make no collective call between a skipped step and the next pass. "
    "Or let all workers skip together: all-reduce the decision, or take a spec with equal gradients, such as four_bits"
)


class LoopEvent(IntEnum):
    """The events of an iteration, in their order."""

    NONE = 0
    FORWARD = 1
    BACKWARD = 2
    STEP = 3


class Position(msgspec.Struct, frozen=True):
    """How far the loop of a worker has come."""

    iteration: int = 0
    event: LoopEvent = LoopEvent.NONE
    """The last event that this iteration has reached."""
    skips: int = 0
    last_skip: int = 0
    """The iteration of the last skipped step."""
    calls: int = 0
    """The collective calls of the script. Only a position in the store has them."""


class LoopWatch:
    """Follows the loop of this worker. The loop calls `reach` and `skip`, and another thread calls `find_deadlock`."""

    def __init__(self, store: Any, rank: int, workers: int) -> None:
        self.position = Position()
        self.proposals = Proposals(store, workers)
        self.count_calls: Callable[[], int] = lambda: 0
        """Returns the number of the script's collective calls."""
        self._store = store
        self._rank = rank
        self._seen = self.position
        self._seen_at = time.monotonic()

    def reach(self, iteration: int, event: LoopEvent) -> None:
        old = self.position
        if iteration != old.iteration or event > old.event:
            self.position = Position(iteration, event, old.skips, old.last_skip)

    def skip(self, iteration: int) -> None:
        self.position = Position(iteration, LoopEvent.STEP, self.position.skips + 1, iteration)

    def find_deadlock(self, awaited: Iterable[int]) -> str:
        """Describe the deadlock between this worker and one of the `awaited` ranks, or return an empty string."""
        position = self.position
        now = time.monotonic()
        if position is not self._seen:
            self._seen = position
            self._seen_at = now
        if now - self._seen_at < STALL:
            return ""
        self._seen_at = now
        own = msgspec.structs.replace(position, calls=self.count_calls())
        if self.position is not position:  # the count may belong to a later position
            return ""
        self._store.set(f"position/{self._rank}", msgspec.json.encode(own).decode())
        for rank in awaited:
            if self._store.check([key := f"position/{rank}"]):
                other = msgspec.json.decode(self._store.get(key), type=Position)
                if description := _describe(self._rank, own, rank, other):
                    return description
        return ""


def _describe(rank: int, own: Position, peer: int, other: Position) -> str:
    """Describe the deadlock if `peer` has made a collective call at a position that `rank` has passed without it."""
    if other.calls <= own.calls or (other.iteration, other.event) >= (own.iteration, own.event):
        return ""
    if own.skips > other.skips:
        cause = describe_skip(rank, own.last_skip)
    elif other.event is LoopEvent.BACKWARD:  # relaxc notices this skip only at the next pass
        cause = describe_skip(peer, other.iteration)
    else:
        return ""
    return (
        f"{cause}. Now rank {rank} waits for rank {peer} in an exchange of the plan, and rank {peer} waits for rank "
        f"{rank} in a collective call of the script"
    )


def describe_skip(rank: int, iteration: int) -> str:
    return f"rank {rank} has skipped the step of iteration {iteration}"
