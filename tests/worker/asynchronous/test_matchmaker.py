"""Matchmakers find the peers of asynchronous exchanges. They run in threads of one process, over several kinds of
store."""

import datetime as dt
import random
import threading
import time
from types import SimpleNamespace
from typing import Any, Self

import pytest
import torch.distributed as dist
from cases import one_in
from detectors import answering_socket, silent_socket
from torch._C._distributed_c10d import PrefixStore
from waiting import HANG, until

from relaxc.comm.failure import FailureLog
from relaxc.comm.failure_detector import FailureDetector, Tracker
from relaxc.worker.asynchronous import barrier, matchmaking
from relaxc.worker.asynchronous.matchmaking import Match, Matchmaker, MatchRequest


@pytest.fixture(params=one_in(3, ["tcp", "file", "hash"]))
def stores(request, tmp_path):
    """A function from the number of workers to a store for each."""

    def make(workers: int) -> list[Any]:
        if request.param == "hash":
            inner = [dist.HashStore()] * workers
        elif request.param == "file":
            inner = [dist.FileStore(str(tmp_path / "store"), workers) for _ in range(workers)]
        else:
            limit = dt.timedelta(seconds=HANG)
            host = dist.TCPStore("127.0.0.1", 0, None, True, limit, wait_for_workers=False)
            inner = [host, *(dist.TCPStore("127.0.0.1", host.port, None, False, limit) for _ in range(workers - 1))]
        return [PrefixStore("a", store) for store in inner]

    return make


class Team:
    def __init__(self, stores: list[Any], timeout: float = HANG, silent: int = -1) -> None:
        """The socket of rank `silent` does not answer. Only then does `timeout` also limit the silence."""
        silence = timeout if silent >= 0 else HANG
        self.sockets = [silent_socket() if rank == silent else answering_socket() for rank in range(len(stores))]
        processes = [socket.process for socket in self.sockets]
        detectors = [FailureDetector(processes, rank, silence, Tracker()) for rank in range(len(stores))]
        self.logs = [FailureLog(store, each, lambda: None) for store, each in zip(stores, detectors, strict=True)]
        self.makers = [Matchmaker(store, detector, timeout) for store, detector in zip(stores, detectors, strict=True)]
        for part in (*self.logs, *self.makers):
            part.poller.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for part in (*self.logs, *self.makers):
            part.poller.stop()
        for maker in self.makers:
            maker.detector.stop()
        assert [maker.poller.error for maker in self.makers] == [None] * len(self.makers)


class Started:
    """A request that tells when its exchange starts."""

    def __init__(self, maker: Matchmaker, number: int, **who: Any) -> None:
        self.begun, self.match = threading.Event(), Match((), -1)
        self.request = MatchRequest("place", number, self._begin, **who)
        maker.request(self.request)

    def _begin(self, match: Match) -> None:
        self.match = match
        self.begun.set()

    def wait(self) -> Match:
        assert self.begun.wait(HANG)
        return self.match


def test_fixed_peers_start_when_all_have_requested_the_same_exchange(stores) -> None:
    with Team(stores(3)) as team:
        first = [Started(team.makers[r], 0, members=(0, 1, 2)) for r in (0, 1)]
        time.sleep(0.2)
        assert not any(started.begun.is_set() for started in first)
        last = Started(team.makers[2], 0, members=(0, 1, 2))
        assert [started.wait() for started in (*first, last)] == [
            Match(tuple((r, 0) for r in range(3) if r != rank), 0) for rank in range(3)
        ]


class Counting:
    """A store that records the keys of the requests that take a round trip."""

    def __init__(self, store: Any) -> None:
        self._store, self.asked = store, []

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        self.asked.append(key)
        return self._store.compare_set(key, expected, desired)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


def all_start(team: Team, number: int) -> None:
    everyone = tuple(range(len(team.makers)))
    for started in [Started(maker, number, members=everyone) for maker in team.makers]:
        started.wait()


def test_a_waiting_request_polls_less_often_and_reads_one_key() -> None:
    """Polling every 10 ms would cost time of the training and of the store's host."""
    counting = Counting(PrefixStore("a", (store := dist.HashStore())))
    with Team([counting, *(PrefixStore("a", store) for _ in range(2))]) as team:
        all_start(team, 0)
        ahead = [Started(team.makers[rank], 1, members=(0, 1, 2)) for rank in (0, 1)]
        maker = team.makers[0]
        until(lambda: maker.missing(ahead[0].request) == [2])
        maker.poller.stop(HANG)
        counting.asked.clear()
        pauses = [maker._poll() for _ in range(30)]
        assert counting.asked == ["0/rounds/place/1/0"] * 30
        assert pauses == sorted(pauses) and pauses[-1] > 0.02
        assert not any(started.begun.is_set() for started in ahead)


def test_poll_soon_polls_at_once(monkeypatch) -> None:
    counting = Counting(PrefixStore("a", (store := dist.HashStore())))
    with Team([counting, PrefixStore("a", store)]) as team:
        all_start(team, 0)
        monkeypatch.setattr(matchmaking, "POLL_BACKOFF", 1e6)  # only now: the first round may need several polls
        monkeypatch.setattr(matchmaking, "MAX_POLL_INTERVAL", 2 * HANG)
        Started(team.makers[0], 1, members=(0, 1))
        time.sleep(0.2)
        for _ in range(3):
            counting.asked.clear()
            until(lambda: team.makers[0].poll_soon() or counting.asked)


def test_peers_exchange_only_in_the_same_round(stores) -> None:
    with Team(stores(2)) as team:
        for number in range(3):
            both = [Started(team.makers[r], number, members=(0, 1)) for r in range(2)]
            assert [started.wait().tag for started in both] == [number] * 2
        ahead = Started(team.makers[0], 3, members=(0, 1))
        time.sleep(0.1)
        assert not ahead.begun.is_set()


def test_ready_workers_pair_up_and_both_sides_agree(stores) -> None:
    """Workers wait for random times between exchanges. Both peers must see each match, with the same tag."""
    workers, starts = 4, 12
    seen: list[list[tuple[int, Match]]] = [[] for _ in range(workers)]
    left = threading.Event()

    def train(rank: int, maker: Matchmaker) -> None:
        draw = random.Random(rank)
        for number in range(starts):
            started = Started(maker, number, candidates=tuple(r for r in range(workers) if r != rank))
            while not started.begun.wait(0.05):
                if left.is_set():  # the other workers have finished, so no peer is left
                    return
            seen[rank].append((number, started.match))
            time.sleep(draw.random() * 0.01)
        left.set()

    with Team(stores(workers)) as team:
        threads = [threading.Thread(target=train, args=(r, m)) for r, m in enumerate(team.makers)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(HANG)
    matches = {(rank, number): match for rank, of in enumerate(seen) for number, match in of}
    assert len(matches) >= starts
    tags: dict[tuple[int, int], list[int]] = {}
    for (rank, number), match in matches.items():
        ((peer, theirs),) = match.peers
        other = matches.get((peer, theirs))
        assert other is None or other == Match(((rank, number),), match.tag)
        if other is None:
            assert left.is_set()
        tags.setdefault((rank, peer), []).append(match.tag)
    for pair, found in tags.items():
        assert found == list(range(len(found))), pair


def test_only_neighbours_are_matched(stores) -> None:
    """On the chain 0 - 1 - 2 the ends are never matched."""
    with Team(stores(3)) as team:
        ends = [Started(team.makers[0], 0, candidates=(1,)), Started(team.makers[2], 0, candidates=(1,))]
        time.sleep(0.2)
        assert not any(end.begun.is_set() for end in ends)
        middle = Started(team.makers[1], 0, candidates=(0, 2)).wait()
        peer = middle.peers[0][0]
        assert ends[peer // 2].wait() == Match(((1, 0),), 0)
        assert not ends[1 - peer // 2].begun.is_set()


def test_dead_workers_are_left_out(stores) -> None:
    with Team(stores(3)) as team:
        known = [Started(team.makers[r], 0, members=(0, 1, 2)) for r in (0, 1)]
        team.makers[0].detector.declare_lost(2, "the test says so")
        assert [started.wait().peers for started in known] == [((1, 0),), ((0, 0),)]
        alone = Started(team.makers[0], 1, candidates=(2,))
        assert alone.wait().peers == ()


def test_of_two_workers_that_accuse_each_other_only_one_is_lost(stores) -> None:
    with Team(stores(3)) as team:
        for rank in (0, 1):
            team.makers[rank].detector.declare_lost(1 - rank, "the link is broken")
        until(lambda: team.makers[2].detector.lost and team.makers[2].store.get("log").count(b"\n") == 2)
        lost = team.makers[2].detector.lost
        until(lambda: all(maker.detector.lost == lost for maker in team.makers))
        assert len(lost) == 1


def test_paused_workers_start_only_exchanges_that_their_peers_wait_for(stores) -> None:
    with Team(stores(2)) as team:
        for maker in team.makers:
            maker.pause()
        ready = [Started(maker, 0, candidates=(1 - r,)) for r, maker in enumerate(team.makers)]
        time.sleep(0.1)
        for maker in team.makers:
            maker.flush()
        assert not any(started.begun.is_set() for started in ready)
        for maker in team.makers:
            maker.resume()
        assert [started.wait().peers for started in ready] == [((1, 0),), ((0, 0),)]
        known = [Started(maker, 1, members=(0, 1)) for maker in team.makers]
        for maker in team.makers:
            maker.pause()
            # A round trip to the store, as in a barrier, ensures that earlier writes have arrived.
            maker.store.check(["any key"])
        for maker in team.makers:
            maker.flush()
        assert all(started.begun.is_set() for started in known)


def test_a_barrier_returns_the_members_that_are_alive(stores) -> None:
    with Team(stores(3)) as team:
        team.makers[1].detector.declare_lost(2, "the test says so")
        found: list[Any] = [None, None]

        def come(rank: int) -> None:
            maker = team.makers[rank]
            found[rank] = maker.barrier.wait(lambda: None)

        threads = [threading.Thread(target=come, args=(rank,)) for rank in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(HANG)
        assert found == [(0, 1), (0, 1)]
        late = team.makers[2]
        with pytest.raises(Exception, match="RX0624"):
            late.barrier.wait(lambda: None)


def test_a_barrier_waits_beyond_its_timeout_for_a_worker_that_trains(stores, monkeypatch) -> None:
    """The barrier's clock is ahead by three times the timeout."""
    ahead = SimpleNamespace(monotonic=lambda: time.monotonic() + 3 * HANG, sleep=time.sleep)
    monkeypatch.setattr(barrier, "time", ahead)
    with Team(stores(2)) as team:
        waiting, other = team.makers
        team.sockets[1].record_event(7)
        answers = []

        def train() -> None:
            until(lambda: sum(answer is not None for answer in answers) > 3)
            other.barrier.wait(lambda: None)

        thread = threading.Thread(target=train, daemon=True)
        thread.start()
        process = team.sockets[1].process
        assert waiting.barrier.wait(lambda: answers.append(waiting.detector.tracker[process].answer)) == (0, 1)
        thread.join(HANG)


def test_a_barrier_names_a_worker_that_neither_trains_nor_comes(stores) -> None:
    with Team(stores(2), timeout=0.2) as team, pytest.raises(Exception, match="RX0629: rank 0: rank 1 is alive"):
        team.makers[0].barrier.wait(lambda: None)


def test_a_barrier_leaves_out_a_silent_worker(stores) -> None:
    """There is no request, so only the barrier makes the detector ask."""
    with Team(stores(2), timeout=1.0, silent=1) as team:
        assert team.makers[0].barrier.wait(lambda: None) == (0,)
        assert team.makers[0].detector.lost == {1: "it has not answered for 1 s"}


def test_a_lost_store_ends_the_thread_with_an_error() -> None:
    limit = dt.timedelta(seconds=HANG)
    host = dist.TCPStore("127.0.0.1", 0, None, True, limit, wait_for_workers=False)
    client = dist.TCPStore("127.0.0.1", host.port, None, False, limit)
    maker = Matchmaker(
        PrefixStore("a", client), FailureDetector([answering_socket().process] * 2, 1, HANG, Tracker()), HANG
    )
    maker.poller.start()
    Started(maker, 0, members=(0, 1))
    time.sleep(0.1)
    assert maker.poller.error is None
    del host
    assert isinstance(until(lambda: maker.poller.error), RuntimeError)
    maker.poller.stop()
