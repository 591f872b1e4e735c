"""Detects a deadlock between workers that are at different steps, and reports the steps of both workers.

For example, rank 0 stops early because of its own loss:

    rank 0   has finished 10 iterations   has made 1 call    waits in the script's barrier for rank 1
    rank 1   is in its 12th iteration     has made 0 calls   waits in the plan for rank 0's 11th iteration

A loop that doesn't count a step which one worker has skipped ends in the same way, since the plan counts this step.

A worker whose loop has stalled writes its position to the store. A worker that waits in the plan reads the positions of
the awaited workers. A straggler is behind too, but it has not made more collective calls.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from typing import Any

import msgspec
from msgspec.structs import replace

from relaxc.comm.failure_detector import CONSENSUS
from relaxc.comm.store_reads import peek

STALL = 5.0
"""Seconds for which the loop stands still before a worker uses the store, and seconds between two such uses."""
MOST_POSITIONS = 4
"""A search reads the positions of at most this many awaited ranks, starting after its own rank and wrapping around.
Each read takes a round trip, and meanwhile the thread can't answer the failure reports of other workers."""
SAME_LOOP = (
    "let all workers leave the loop after the same step: all-reduce a decision that depends on a worker's own loss, "
    "weights or gradients. Give all workers the same number of batches"
)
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
    script_calls: int = 0
    """The collective calls of the script. Only a position in the store has them."""
    plan_calls: int = 0
    """The calls of the plan that need all workers, such as consensus()."""
    last_plan_call: str = ""
    place_of_call: tuple[int, LoopEvent] = (0, LoopEvent.NONE)
    """The `place` of the last of these calls. A load may have lowered `iteration` since then."""

    @property
    def place(self) -> tuple[int, LoopEvent]:
        return self.iteration, self.event


class Deadlock(msgspec.Struct, frozen=True, tag=True):
    """Two workers wait for each other."""

    description: str
    help: str


class LoopWatch:
    """Follows the loop of this worker. Another thread calls `find_deadlock`, and the loop calls the other methods."""

    def __init__(self, store: Any, rank: int) -> None:
        self.position = Position()
        self.count_calls: Callable[[], int | None] | None = None
        """Returns the number of the script's collective calls, or None if that is unknown at the moment. Without this
        function, the loops needn't stay in step, so only the calls of the plan are compared."""
        self.deadlock: Deadlock | None = None
        """A deadlock that any worker has found."""
        self._store = store
        self._rank = rank
        self._seen = self.position
        self._seen_at = time.monotonic()

    def reach(self, iteration: int, event: LoopEvent) -> None:
        if iteration != self.position.iteration or event > self.position.event:
            self.position = replace(self.position, iteration=iteration, event=event)

    def skip(self, iteration: int) -> None:
        self.reach(iteration, LoopEvent.STEP)
        self.position = replace(self.position, skips=self.position.skips + 1, last_skip=iteration)

    def enter_call(self, name: str) -> None:
        """Record a call of the plan that all workers must make after the same step."""
        old = self.position
        self.position = replace(old, plan_calls=old.plan_calls + 1, last_plan_call=name, place_of_call=old.place)

    def find_deadlock(self, awaited: Iterable[int], is_in_call: bool = False) -> Deadlock | None:
        """Return the deadlock between this worker and one of the `awaited` ranks, if there is one."""
        position, count_calls = self.position, self.count_calls
        now = time.monotonic()
        if position is not self._seen:
            self._seen = position
            self._seen_at = now
        if now - self._seen_at < STALL or not (count_calls or is_in_call):
            return None
        self._seen_at = now
        calls = count_calls() if count_calls else 0
        if calls is None or self.position is not position:  # the count may belong to a later position
            return None
        own = replace(position, script_calls=calls)
        self._store.set(f"position/{self._rank}", msgspec.json.encode(own).decode())
        following = sorted(awaited, key=lambda rank: (rank < self._rank, rank))
        for rank in following[:MOST_POSITIONS]:
            if value := peek(self._store, f"position/{rank}"):
                other = msgspec.json.decode(value, type=Position)
                # All calls but consensus() restart the plan, so they match each other. Only consensus() can mismatch.
                averages = [each.last_plan_call.startswith(CONSENSUS) for each in (own, other)]
                if own.plan_calls == other.plan_calls and averages == [True, False]:
                    return _unmatched_call(rank, other, self._rank, f"has called {CONSENSUS}")
                if count_calls and (deadlock := _deadlock_between(self._rank, own, rank, other)):
                    return deadlock
        return None


def _deadlock_between(rank: int, own: Position, peer: int, other: Position) -> Deadlock | None:
    """Return the deadlock if one worker has made a collective call at a place that the other has passed without it.

    `rank` waits for `peer` in the plan.
    """
    if other.plan_calls > own.plan_calls and other.place_of_call < own.place:
        return _unmatched_call(peer, other, rank)
    # A forward pass alone doesn't count, since one worker may evaluate before it makes the call.
    iteration, event = own.place_of_call
    if own.plan_calls == other.plan_calls + 1 and other.place > (iteration, max(event, LoopEvent.FORWARD)):
        return _unmatched_call(rank, own, peer)
    if other.script_calls <= own.script_calls or other.place >= own.place:
        return None
    waits = (
        f"Now rank {rank} waits for rank {peer} in an exchange of the plan, and rank {peer} waits for rank {rank} in "
        "a collective call of the script"
    )
    if own.skips > other.skips:
        return Deadlock(f"{describe_skip(rank, own.last_skip)}. {waits}", SKIP_HELP)
    if other.event is LoopEvent.BACKWARD:  # relaxc notices this skip only at the next pass
        return Deadlock(f"{describe_skip(peer, other.iteration)}. {waits}", SKIP_HELP)
    return Deadlock(f"{describe_steps({peer: other.iteration}, rank, own)}. {waits}", SAME_LOOP)


def _unmatched_call(caller: int, position: Position, other: int, instead: str = "has trained on") -> Deadlock:
    description = (
        f"rank {caller} has called {position.last_plan_call} after {position.place_of_call[0]} steps, and rank {other} "
        f"{instead} without this call"
    )
    return Deadlock(description, f"make this call on all workers, after the same step. Also {SAME_LOOP}")


def describe_steps(stopped: Mapping[int, int], rank: int, position: Position) -> str:
    """Say that `rank` has reached `position`, although other ranks have stopped after the numbers of steps given."""
    ends = ", ".join(f"rank {other} has left its loop after {steps} steps" for other, steps in sorted(stopped.items()))
    return f"{ends}, and rank {rank} has gone on to step {position.iteration + (position.event > LoopEvent.NONE)}"


def describe_skip(rank: int, iteration: int) -> str:
    return f"rank {rank} has skipped step {iteration + 1}"
