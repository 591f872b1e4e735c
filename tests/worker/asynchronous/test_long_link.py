"""`ready_pairs` shares the pairings evenly on a long link. The clock is simulated, so the counts are exact."""

import heapq
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from waiting import HANG

from relaxc.worker.asynchronous.matchmaking import Matchmaker, MatchRequest


class Clock:
    """Runs one thread at a time: the thread whose sleep ends first."""

    def __init__(self) -> None:
        self._now, self._events, self._order = 0.0, [], count()

    def monotonic(self) -> float:
        return self._now

    def sleep(self, seconds: float) -> None:
        turn = self._turn_after(seconds)
        self._advance()
        assert turn.acquire(timeout=HANG)

    def run(self, function: Callable[[int], int], threads: int) -> list[int]:
        def in_turn(index: int, turn: threading.Lock) -> int:
            assert turn.acquire(timeout=HANG)
            try:
                return function(index)
            finally:
                self._advance()

        turns = [self._turn_after(0) for _ in range(threads)]
        self._advance()
        with ThreadPoolExecutor(threads) as executor:
            return list(executor.map(in_turn, range(threads), turns))

    def _turn_after(self, seconds: float) -> threading.Lock:
        (turn := threading.Lock()).acquire()
        heapq.heappush(self._events, (self._now + seconds, next(self._order), turn))
        return turn

    def _advance(self) -> None:
        if self._events:
            self._now, _, turn = heapq.heappop(self._events)
            turn.release()


class DistantStore:
    """As with a TCPStore, `compare_set` takes a round trip, and `set` doesn't wait."""

    def __init__(self, store: dist.Store, clock: Clock, round_trip: float) -> None:
        self._store, self._clock, self._round_trip = store, clock, round_trip
        self.set = store.set

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        value = self._store.compare_set(key, expected, desired)
        self._clock.sleep(self._round_trip)
        return value


def pairings(workers: int, round_trip: float, step: float, seconds: float) -> list[int]:
    """Return the pairings of each rank. As in `swarm`, a request follows after 4 steps on average."""
    clock, store = Clock(), dist.HashStore()
    by_rank = [[] for _ in range(workers)]

    def train(rank: int) -> int:
        detector = SimpleNamespace(rank=rank, lost={}, ask_soon=lambda ranks: None)
        maker = Matchmaker(DistantStore(store, clock, round_trip if rank else 0), detector, HANG)  # Rank 0 hosts it.
        others, matches, draw = tuple(set(range(workers)) - {rank}), by_rank[rank], random.Random(f"steps of {rank}")
        while clock.monotonic() < seconds:
            clock.sleep(round_trip + draw.expovariate(1 / (4 * step)))
            maker.request(MatchRequest("weights", round := len(matches), matches.append, candidates=others))
            pause = 0.0
            while len(matches) == round and clock.monotonic() < seconds:
                clock.sleep(pause)
                pause = maker._poll()
            while clock.monotonic() < seconds and any(len(by_rank[r]) <= k for r, k in matches[-1].peers):
                clock.sleep(round_trip / 2)  # The exchange starts when the peer has seen the match too.
        return len(matches)

    return clock.run(train, workers)


@pytest.mark.parametrize("step", [0.1, 0.4])
def test_each_quarter_of_24_ranks_pairs_about_equally_often(step: float) -> None:
    found = pairings(24, round_trip=0.1, step=step, seconds=600 * step)
    quarters = [sum(found[first : first + 6]) for first in range(0, 24, 6)]
    assert min(quarters) >= 0.85 * max(quarters), found
