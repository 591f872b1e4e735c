"""The cost of a round doesn't grow with the workers. One thread polls for all matchmakers, so the counts are exact."""

import random
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from relaxc.worker.asynchronous.matchmaking import Matchmaker, MatchRequest

ROUND_TRIPS = {"set": 0, "append": 0, "check": 1, "compare_set": 1, "delete_key": 1, "get": 2}


class CountingStore:
    def __init__(self) -> None:
        self.inner, self.round_trips = dist.HashStore(), 0

    def __getattr__(self, name: str) -> Any:
        self.round_trips += ROUND_TRIPS[name]
        return getattr(self.inner, name)


def matchmakers(workers: int, store: CountingStore) -> list[Matchmaker]:
    detectors = (SimpleNamespace(rank=rank, lost={}, ask_soon=lambda ranks: None) for rank in range(workers))
    return [Matchmaker(store, detector, timeout=1) for detector in detectors]


def run(workers: int, who: str, turns: int = 300) -> tuple[float, list[int], CountingStore]:
    """In each turn, all workers poll in a random order. Return the round trips of a match, and the matches by rank."""
    store, draw = CountingStore(), random.Random(0)
    makers, matches, waits = matchmakers(workers, store), [0] * workers, [False] * workers

    def request(rank: int) -> MatchRequest:
        def on_match(_match: object) -> None:
            matches[rank] += 1
            waits[rank] = False

        ranks = tuple(r for r in range(workers) if r != rank or who == "members")
        return MatchRequest("weights", matches[rank], on_match, **{who: ranks})

    for _ in range(turns):
        for rank in draw.sample(range(workers), workers):
            if not waits[rank] and (who == "members" or draw.random() < 0.2):
                waits[rank] = True
                makers[rank].request(request(rank))
            makers[rank]._poll()
    return store.round_trips / sum(matches), matches, store


def burst(workers: int, times: int = 10) -> tuple[float, int]:
    """All workers request a peer at once. Return the round trips of a match, and the polls of the last worker."""
    store, draw = CountingStore(), random.Random(0)
    makers, most_polls = matchmakers(workers, store), 0
    for round in range(times):
        waiting, polls = set(range(workers)), 0
        for rank, maker in enumerate(makers):
            others = tuple(waiting - {rank})
            maker.request(MatchRequest("weights", round, lambda _, r=rank, w=waiting: w.remove(r), candidates=others))
        while waiting:
            polls += 1
            for rank in draw.sample(sorted(waiting), len(waiting)):
                makers[rank]._poll()
        most_polls = max(most_polls, polls)
    return store.round_trips / (times * workers), most_polls


def test_a_worker_is_not_starved_by_two_neighbours_that_poll_more_often() -> None:
    """On the chain 0 - 1 - 2, rank 0 polls three times as often as rank 2."""
    makers, matches = matchmakers(3, CountingStore()), [[], [], []]
    for rank in [2, 0, 0, 1, 0, 1] * 100:
        neighbours = (0, 2) if rank == 1 else (1,)
        makers[rank].request(MatchRequest("weights", len(matches[rank]), matches[rank].append, candidates=neighbours))
        makers[rank]._poll()
    assert len(matches[2]) >= len(matches[0]) / 4 > 0


def test_a_pairing_of_64_workers_costs_as_much_as_one_of_8_and_favours_no_rank() -> None:
    few, many = run(8, "candidates"), run(64, "candidates")
    assert many[0] <= 1.3 * few[0]
    quarters = [sum(many[1][first : first + 16]) for first in range(0, 64, 16)]
    assert min(quarters) >= 0.8 * max(quarters)


def test_the_last_workers_of_a_burst_find_each_other_soon() -> None:
    """With random candidates alone, the last two of 256 workers would need about 64 polls."""
    few, many = burst(8), burst(256, times=3)
    assert many[0] <= 1.5 * few[0] and many[1] <= 20


def test_a_round_of_known_peers_costs_the_same_for_any_ring_and_leaves_no_keys() -> None:
    few, many = run(8, "members", turns=40), run(64, "members", turns=40)
    assert many[0] <= 1.3 * few[0]
    assert min(many[1]) >= 10 and many[2].inner.num_keys() <= 2


def test_a_look_at_the_barrier_takes_one_round_trip() -> None:
    store = CountingStore()
    assert not matchmakers(64, store)[0].barrier.any_waiting(range(64))
    assert store.round_trips == 1


def test_the_sampling_leaves_the_random_numbers_of_the_script_alone() -> None:
    before = random.getstate()
    run(8, "candidates", turns=10)
    assert random.getstate() == before
