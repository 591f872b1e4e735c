"""LiveRanks: which ranks are alive, heartbeats, and a barrier that a failed worker does not block.

Workers share this through the TCPStore of their group. A rank is dead if a message to it has failed, or if it has sent
no heartbeat for as long as the timeout of attach. Dead ranks stay dead: a worker that was only suspended finds its rank
marked dead and ends.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from math import inf
from typing import Any

import msgspec

from relaxc.errors import ExchangeError

HEARTBEAT_INTERVAL = 1.0
"""Seconds."""
POLL_INTERVAL = 0.1
"""Seconds between two checks for ranks that have died."""
BARRIER_POLL_INTERVAL = 0.005
"""Seconds."""


class LiveRanks:
    """This worker's knowledge of the other ranks.

    It is not thread-safe: use it through `Matchmaker.locked`, or before the matchmaker's thread has started.
    """

    def __init__(self, store: Any, rank: int, workers: int, timeout: float) -> None:
        self.rank, self.workers, self.timeout = rank, workers, timeout
        self.dead: set[int] = set()
        """The ranks that this worker knows to be dead."""
        self.barriers_reached = 0
        """How many barriers this worker has reached."""
        self.in_barrier = False
        self.steps = 0
        """The optimizer steps of this worker. The others read the number with its heartbeats."""
        self._store = store
        self._published_steps = 0
        self._changes = -1
        self._last_heartbeat = self._last_poll = 0.0
        self._heartbeats: dict[int, tuple[int, float]] = {}
        """By rank, the number of heartbeats and when this worker first saw that number."""

    @property
    def alive(self) -> tuple[int, ...]:
        return tuple(r for r in range(self.workers) if r not in self.dead)

    # --- heartbeats

    def send_heartbeat(self) -> None:
        """Send a heartbeat if the last one is older than HEARTBEAT_INTERVAL."""
        now = time.monotonic()
        if now - self._last_heartbeat >= HEARTBEAT_INTERVAL:
            self._last_heartbeat = now
            self._store.add(f"heartbeats/{self.rank}", 1)
            steps = self.steps
            self._store.add(f"steps/{self.rank}", steps - self._published_steps)
            self._published_steps = steps

    def heartbeat_counts(self) -> dict[int, int]:
        """The number of heartbeats of each rank."""
        return {rank: self._store.add(f"heartbeats/{rank}", 0) for rank in range(self.workers)}

    def steps_of(self, rank: int) -> int:
        return int(self._store.add(f"steps/{rank}", 0))

    def check_heartbeats(self, ranks: Iterable[int]) -> None:
        """Mark each of `ranks` as dead if it has sent no heartbeat within the timeout. The time starts at the first
        call for a rank."""
        now = time.monotonic()
        for rank in ranks:
            if rank == self.rank or rank in self.dead:
                continue
            count, since = self._heartbeats.get(rank, (-1, now))
            if now - since < HEARTBEAT_INTERVAL and rank in self._heartbeats:
                continue
            new_count = self._store.add(f"heartbeats/{rank}", 0)
            if new_count != count:
                self._heartbeats[rank] = (new_count, now)
            elif now - since > self.timeout:
                self.mark_dead(rank)

    def reset_heartbeats(self) -> None:
        """Forget when heartbeats were seen. Called while no exchange waits for a peer: nobody reads heartbeats then, so
        an old time is no sign of a failure. Within a barrier this does nothing."""
        if not self.in_barrier:
            self._heartbeats.clear()

    def last_heartbeat(self, rank: int) -> float:
        """When this worker saw the newest heartbeat of `rank`, or -inf."""
        return self._heartbeats[rank][1] if rank in self._heartbeats else -inf

    # --- dead ranks

    def poll(self) -> None:
        """Update `dead` from the store, at most every POLL_INTERVAL seconds."""
        now = time.monotonic()
        if now - self._last_poll < POLL_INTERVAL:
            return
        self._last_poll = now
        if (changes := self._store.add("changes", 0)) != self._changes:
            self._changes = changes
            self.dead |= {r for r in self.alive if self.is_marked_dead(r)}

    def is_marked_dead(self, rank: int) -> bool:
        return bool(self._store.check([f"dead/{rank}"]))

    def mark_dead(self, rank: int) -> None:
        """Tell all workers that `rank` is dead. A worker that is marked dead itself can't mark others."""
        if rank != self.rank and self.is_marked_dead(self.rank):
            return
        self.dead.add(rank)
        self._store.set(f"dead/{rank}", "1")
        self._store.add("changes", 1)

    # --- barriers

    def arrive_at_barrier(self) -> int:
        """Tell the others that this worker has reached its next barrier. Returns the barrier's number."""
        self.barriers_reached += 1
        self._store.set(f"barrier/{self.barriers_reached}/{self.rank}", "1")
        return self.barriers_reached

    def any_waiting(self, ranks: Iterable[int]) -> bool:
        """Whether one of `ranks` waits at the next barrier, so that it starts no exchange."""
        return any(self._has_reached(self.barriers_reached + 1, r) for r in ranks if r not in self.dead)

    def _has_reached(self, barrier: int, rank: int) -> bool:
        return bool(self._store.check([f"barrier/{barrier}/{rank}"]))

    def missing_at_barrier(self, barrier: int) -> list[int]:
        """The ranks that are alive and have not reached `barrier`. There are none if other workers have already left
        it."""
        self.poll()
        if self._store.check([f"members/{barrier}"]):
            return []
        missing = [r for r in self.alive if not self._has_reached(barrier, r)]
        self.check_heartbeats(missing)
        return [r for r in missing if r not in self.dead]

    def finish_barrier(self, barrier: int) -> tuple[int, ...]:
        """Agree on the ranks that have reached `barrier`. The first worker that calls this method decides.

        Raises ExchangeError RX0624 if this worker is not among them.
        """
        alive = msgspec.json.encode(self.alive).decode()
        members = msgspec.json.decode(self._store.compare_set(f"members/{barrier}", "", alive), type=tuple[int, ...])
        if self.rank not in members:
            raise excluded_by_others(self.rank)
        self.dead |= {r for r in self.alive if r not in members}
        return members


def excluded_by_others(rank: int) -> ExchangeError:
    return ExchangeError(
        "RX0624", f"rank {rank}: the other workers received no heartbeat from this rank within the timeout and "
        "continue without it", "start it again, or raise `timeout` if workers may be busy for longer",
    )  # fmt: skip


class ProgressTimeout:
    """Limits how long a barrier waits for ranks that are alive: as long as they train, plus the timeout. It ignores
    ranks that send no heartbeats, since `LiveRanks.check_heartbeats` marks such ranks dead."""

    def __init__(self, live_ranks: LiveRanks) -> None:
        self._live_ranks, self._last_check = live_ranks, time.monotonic()
        self._steps: dict[int, tuple[int, float]] = {}
        """By rank, its number of steps and since when this number has not changed."""

    def check(self, missing: Iterable[int]) -> None:
        """Raises ExchangeError RX0629 if one of the `missing` ranks neither trains nor reaches the barrier."""
        now, timeout = time.monotonic(), self._live_ranks.timeout
        if now - self._last_check < HEARTBEAT_INTERVAL:
            return
        self._last_check = now
        for rank in missing:
            steps, since = self._live_ranks.steps_of(rank), now
            if rank in self._steps and self._steps[rank][0] == steps:
                since = self._steps[rank][1]
            self._steps[rank] = steps, since
            if self._live_ranks.last_heartbeat(rank) - since > timeout:
                message = (
                    f"rank {self._live_ranks.rank}: rank {rank} is alive, but has made no step and not joined the "
                    f"collective call for {timeout:g} s"
                )
                help = "call consensus(), state_dict(), detach() and similar functions on all workers, equally often"
                raise ExchangeError("RX0629", message, help)


def barrier(
    live_ranks: LiveRanks, locked: Callable[[Callable[[], Any]], Any], on_wait: Callable[[], None]
) -> tuple[int, ...]:
    """Wait until all workers that are alive have called this equally often. Returns their ranks.

    `locked` runs a function with the matchmaker's lock held. `on_wait` is called repeatedly, and may raise an error to
    end the wait.
    """
    number, progress = locked(live_ranks.arrive_at_barrier), ProgressTimeout(live_ranks)
    live_ranks.in_barrier = True
    try:
        while missing := locked(lambda: live_ranks.missing_at_barrier(number)):
            on_wait()
            locked(lambda: progress.check(missing))
            time.sleep(BARRIER_POLL_INTERVAL)
        members: tuple[int, ...] = locked(lambda: live_ranks.finish_barrier(number))
        return members
    finally:
        live_ranks.in_barrier = False
