"""A barrier through the store that leaves out lost workers. Asynchronous plans use it before their collective calls."""

import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from relaxc.comm.failure import ANNOUNCE_TIMEOUT
from relaxc.comm.failure_detector import FailureDetector
from relaxc.comm.process_groups import RecoverableStore
from relaxc.comm.store_reads import peek
from relaxc.errors import ExchangeError, WorkerLost

POLL_INTERVAL = 0.005
"""Seconds between two checks of a barrier."""


class Barrier:
    """Each worker appends its rank to the barrier's key, so one read shows all workers that have arrived."""

    def __init__(self, store: Any, detector: FailureDetector, timeout: float) -> None:
        self.reached = 0
        """How often this worker has reached the barrier."""
        self._store = store
        self._detector = detector
        self._timeout = timeout

    def any_waiting(self, ranks: Iterable[int]) -> bool:
        """Whether one of `ranks` waits at the next barrier, so that it starts no exchange."""
        return not (self._arrived(self.reached + 1) - self._detector.lost.keys()).isdisjoint(ranks)

    def wait(self, on_wait: Callable[[], None]) -> tuple[int, ...]:
        """Wait until all workers that are not lost have called this method equally often, and return their ranks.

        `on_wait` is called repeatedly, and may raise an error to end the wait. Raises ExchangeError: RX0624 if the
        others went on without this worker, RX0629 if a worker neither trains nor comes.
        """
        self.reached += 1
        detector = self._detector
        key = f"members/{self.reached}"
        self._store.append(f"barrier/{self.reached}", f"{detector.rank} ")
        with detector.waiting() as wait:
            wait.times_out = False  # The barrier has its own rule, and waits for any worker that trains.
            while not self._store.check([key]):
                arrived = self._arrived(self.reached)
                wait.ranks = [rank for rank in wait.ranks if rank not in detector.lost and rank not in arrived]
                if not wait.ranks:
                    break
                on_wait()
                if detector.seconds_since(wait.since) > self._timeout:
                    self._refuse_idle(wait.ranks)
                time.sleep(POLL_INTERVAL)
        # The first worker to leave fixes the members, since workers read a verdict at slightly different times.
        alive = msgspec.json.encode([r for r in range(len(detector.processes)) if r not in detector.lost]).decode()
        members = msgspec.json.decode(self._store.compare_set(key, "", alive), type=tuple[int, ...])
        if detector.rank not in members:
            raise excluded_by_others(detector)
        if detector.rank == members[0] and self.reached > 1:  # All members have left the previous barrier.
            for name in ("barrier", "members", "left"):
                self._store.delete_key(f"{name}/{self.reached - 1}")
        if not isinstance(self._store, RecoverableStore):  # An elastic run keeps its store until all have ended.
            self._leave(members)
        return members

    def _leave(self, members: tuple[int, ...]) -> None:
        """Hold rank 0 back until the other members have left the barrier, since the store may end with its process."""
        key, end = f"left/{self.reached}", time.monotonic() + ANNOUNCE_TIMEOUT
        self._store.append(key, f"{self._detector.rank} ")
        while self._detector.rank == 0 and not self._ranks_in(key).issuperset(members) and time.monotonic() < end:
            time.sleep(POLL_INTERVAL)

    def _arrived(self, barrier: int) -> set[int]:
        return self._ranks_in(f"barrier/{barrier}")

    def _ranks_in(self, key: str) -> set[int]:
        return set(map(int, (peek(self._store, key) or b"").split()))

    def _refuse_idle(self, ranks: Iterable[int]) -> None:
        """Raises RX0629 if one of `ranks` answers, but its loop has had no event for the timeout."""
        for rank in ranks:
            history = self._detector.tracker[self._detector.processes[rank]]
            if history.no_answer is None and history.answer is not None and history.answer.idle > self._timeout:
                message = (
                    f"rank {self._detector.rank}: rank {rank} is alive, but has made no step and not joined the "
                    f"collective call for {self._timeout:g} s"
                )
                help = "call consensus(), state_dict(), detach() and similar functions on all workers, equally often"
                raise WorkerLost("RX0629", message, help)


def excluded_by_others(detector: FailureDetector) -> ExchangeError:
    reason = detector.lost.get(detector.rank, "it was lost")
    return WorkerLost(
        "RX0624",
        f"rank {detector.rank}: the other workers continue without this worker, since {reason}",
        "restart all workers from a checkpoint to have it back; with relaxc.membership it would join again",
    )
