"""Matches the peers of asynchronous exchanges through the TCPStore, in a thread, so that training never blocks.

A worker requests a match for each round of an exchange, and sends nothing before it is matched. So it can withdraw a
request. There are two kinds of requests:

Known peers, such as the neighbours in a ring. A round starts when all its members have requested it. They share a
key for this round, so a poll takes one round trip, however many they are. Rank 3 appends `+3` to the key when it
requests the round, and `-3` when it has started the round. The last member to start deletes the key.

Any ready peer (`ready_pairs`). Each worker has a key `pair/EXCHANGE/RANK` with one of these values:

    idle            it has no request
    wait:K          its round K waits for a peer
    busy:K          its round K waits, but it is about to claim a peer itself, so nobody may claim it
    met:R:J:N       its round was claimed by round J of rank R. It is match N of the two.

Of two waiting neighbours, the one in the later round claims the other one, with two atomic compare-and-set operations.
In a tie, the higher rank claims. For example, rank 0 has `wait:4` and rank 1 has `wait:7`. Rank 1 changes its own key
to `busy:7`, and then the key of rank 0 to `met:1:7:0`. Both ranks then set their keys to `idle`, and exchange.
So a claim's round trips delay the worker that is ahead. A worker near the store polls faster, and pairs more often.

A poll reads only a few random neighbours, so its cost doesn't grow with the workers. If only two workers wait, a random
sample rarely has the other one. So each further poll first tries the rank in the key `waiter/EXCHANGE`, which the
waiting workers take turns to write.
"""

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from relaxc.comm.failure import LOST_WORKER_HELP, STORE_HOST
from relaxc.comm.failure_detector import FailureDetector
from relaxc.comm.poller import Poller
from relaxc.comm.process_groups import RecoverableStore
from relaxc.comm.store_reads import peek
from relaxc.errors import ExchangeError
from relaxc.worker.asynchronous.barrier import Barrier, excluded_by_others

MIN_POLL_INTERVAL = 0.001
MAX_POLL_INTERVAL = 0.03
"""Seconds between two polls while a request waits. Each poll takes the GIL from the training thread and time from the
store's host: with four workers that polled every 10 ms it was 5 % of a core."""
IDLE_POLL_INTERVAL = 1.0
"""Seconds between two polls without a request. A new request wakes the thread."""
POLL_BACKOFF = 1.25
"""The backoff factor of the polling interval. Polling adds at most about 25 % to the wait for a match."""
URGENT_POLL_INTERVAL = 0.005
"""Seconds between two polls while training waits for the result."""
SAMPLED_CANDIDATES = 4
"""A request for any ready peer draws at most this many random candidates in one poll. A queue would cost less, but
workers that always arrive in the same order would always get the same peers."""
IDLE = "idle"


@dataclass(frozen=True)
class Match:
    """The peers of one round, as pairs of their rank and their own round number. `tag` is equal on all members."""

    peers: tuple[tuple[int, int], ...]
    tag: int


@dataclass(frozen=True)
class MatchRequest:
    """A request for all `members`, or for any ready candidate if `members` is None. `on_match` is called once."""

    exchange: str
    round: int
    on_match: Callable[[Match], None]
    members: tuple[int, ...] | None = None
    candidates: tuple[int, ...] = ()


class Matchmaker:
    """Matches the requests of one worker. It leaves out the ranks that the failure detector has found lost."""

    def __init__(self, store: Any, detector: FailureDetector, timeout: float) -> None:
        self.detector = detector
        self.timeout = timeout
        self.barrier = Barrier(store, detector, timeout)
        self.paused = False
        self.generation = 0
        """The number of the last barrier at which all workers discarded their exchanges. It is part of all keys."""
        self.store = store
        self._rank = detector.rank
        self._callbacks: list[Callable[[], bool]] = []
        self._requests: dict[str, MatchRequest] = {}
        self._match_counts: Counter[tuple[str, int]] = Counter()
        """By exchange and rank, how often the two were matched."""
        self._published_rounds: dict[str, int] = {}
        self._requested_by: dict[str, tuple[int, set[int]]] = {}
        """By exchange, a round and the ranks that had requested it when its key was last read."""
        self._sampled_rounds: dict[str, int] = {}
        self._last_waiters: dict[str, str] = {}
        """By exchange, the last value that this worker has seen in the key `waiter`."""
        self._random = random.Random(self._rank)  # The script's own random numbers must not change.
        self._lock = threading.RLock()
        self._poll_started = 0.0
        self._store_call_since: float | None = None
        """When the current poll began, or None between two polls."""
        self._pause = MIN_POLL_INTERVAL
        self.poller = Poller("relaxc matchmaker", self._poll, ends_with=Exception)  # `check` raises it

    def _wake(self) -> None:
        self._pause = MIN_POLL_INTERVAL
        self.poller.wake()

    # --- called by the training thread

    def request(self, request: MatchRequest) -> None:
        """Request a match. Returns at once."""
        self._requests[request.exchange] = request
        self._wake()

    def poll_soon(self) -> None:
        """Poll within URGENT_POLL_INTERVAL seconds, since training waits for the result."""
        if time.monotonic() - self._poll_started > URGENT_POLL_INTERVAL:
            self._wake()

    def add_callback(self, callback: Callable[[], bool]) -> None:
        """Call `callback` in each poll until it returns False."""
        if callback not in self._callbacks:
            self._callbacks.append(callback)
        self._wake()

    def pause(self) -> None:
        """Stop claiming peers, and publish all requests, so that the other workers know them after the next barrier.

        A round that a peer has already matched still starts, since the peer waits for it.
        """
        with self._lock:
            self.paused = True
            for request in self._requests.values():
                self._publish_round(request)

    def flush(self) -> None:
        """Start all rounds that peers have matched. Called while all workers are paused, so no others will follow."""
        with self._lock:
            self._match_requests(claim=False)

    def resume(self) -> None:
        with self._lock:
            self.paused = False
        self._wake()

    def reset(self) -> None:
        """Discard all requests and counts. All workers call this after the same barrier."""
        with self._lock:
            self._requests.clear()
            self._match_counts.clear()
            self._published_rounds.clear()
            self._requested_by.clear()
            self._last_waiters.clear()
            self.generation = self.barrier.reached

    def stop(self) -> None:
        """End the thread, and drop the requests and callbacks, which hold the buffers of their rounds."""
        self.poller.stop()
        self._requests, self._callbacks = {}, []

    def members_are_ready(self, request: MatchRequest) -> bool:
        """Whether all members that are alive have requested the round. False for a request to any ready peer."""
        with self._lock:
            if request.members is None:
                return False
            if self.missing(request):
                self._read_requests(request)
            return not self.missing(request)

    def missing(self, request: MatchRequest) -> list[int]:
        """Return the ranks that a request waited for in the last poll. Any thread may call this method.

        A request for any ready peer names only a few candidates, starting after this rank and wrapping around.
        """
        ranks = [r for r in request.members or request.candidates if r != self._rank and r not in self.detector.lost]
        if request.members is None:
            return sorted(ranks, key=lambda rank: (rank < self._rank, rank))[:SAMPLED_CANDIDATES]
        round, requested = self._requested_by.get(request.exchange, (-1, set()))
        return [rank for rank in ranks if round != request.round or rank not in requested]

    @property
    def store_is_unavailable(self) -> bool:
        """Whether the store of an elastic run is lost for now. The thread then waits for it, and matches nobody."""
        return isinstance(self.store, RecoverableStore) and self.store.is_unavailable()

    def check(self) -> None:
        """Raises ExchangeError: RX0624 if the other workers have excluded this one, RX0604 if the store is lost."""
        if self._rank in self.detector.lost:
            raise excluded_by_others(self.detector)
        since = self._store_call_since
        error = self.poller.error
        if isinstance(self.store, RecoverableStore):
            self.store.raise_if_stale(error)
        if isinstance(error, RuntimeError) and not isinstance(error, ExchangeError):  # from the store
            raise store_lost(self._rank, "has ended") from error
        if error is not None:
            raise error
        if since is not None and time.monotonic() - since > self.timeout:
            raise store_lost(self._rank, "does not answer")

    # --- the thread

    def _poll(self) -> float:
        """Run the callbacks, and match the requests. Return the seconds until the next poll."""
        if self._rank in self.detector.lost:  # `check` raises the error in the training thread
            return IDLE_POLL_INTERVAL
        self._poll_started = self._store_call_since = time.monotonic()
        with self._lock:
            for callback in list(self._callbacks):
                if not callback():
                    self._callbacks.remove(callback)
            self._match_requests(claim=not self.paused)
        self._store_call_since = None
        pause, self._pause = self._pause, min(POLL_BACKOFF * self._pause, MAX_POLL_INTERVAL)
        return pause if self._requests or self._callbacks else IDLE_POLL_INTERVAL

    def _match_requests(self, claim: bool) -> None:
        for exchange, request in list(self._requests.items()):
            is_any = request.members is None
            match = self._match_any_ready(request, claim) if is_any else self._match_known_peers(request)
            if match is not None:
                del self._requests[exchange]
                request.on_match(match)
                if not is_any:
                    self._publish_start(request)

    def announce_abort(self, exchange: str, round: int) -> None:
        """Tell the peers that this worker sends no more messages of its round."""
        self._append(f"aborted/{exchange}", f"{self._rank}:{round}")

    def any_aborted(self, exchange: str, peers: Iterable[tuple[int, int]]) -> bool:
        """Whether one of the peers of a `Match` has aborted its round."""
        aborted = set(self._read(f"aborted/{exchange}").split())
        return any(f"{rank}:{round}" in aborted for rank, round in peers)

    # --- known peers

    def _publish_round(self, request: MatchRequest) -> None:
        if request.members is not None and self._published_rounds.get(request.exchange) != request.round:
            self._append(self._round_key(request), f"+{self._rank}")
            self._published_rounds[request.exchange] = request.round

    def _match_known_peers(self, request: MatchRequest) -> Match | None:
        assert request.members is not None
        self._publish_round(request)
        self._read_requests(request)
        if self.missing(request):
            return None
        peers = [r for r in request.members if r != self._rank and r not in self.detector.lost]
        return Match(tuple((r, request.round) for r in peers), request.round)

    def _read_requests(self, request: MatchRequest) -> None:
        self._requested_by[request.exchange] = request.round, self._ranks_with("+", request)

    def _publish_start(self, request: MatchRequest) -> None:
        """Note that this worker no longer needs the key of its round. Delete the key if no other member needs it."""
        assert request.members is not None
        key = self._round_key(request)
        self._append(key, f"-{self._rank}")
        if self._ranks_with("-", request).union(self.detector.lost).issuperset(request.members):
            self.store.delete_key(f"{self.generation}/{key}")

    def _ranks_with(self, sign: str, request: MatchRequest) -> set[int]:
        return {int(entry[1:]) for entry in self._read(self._round_key(request)).split() if entry[0] == sign}

    @staticmethod
    def _round_key(request: MatchRequest) -> str:
        """Return the key of a round. The lowest member is part of it, since a round may have several separate pairs."""
        return f"rounds/{request.exchange}/{request.round}/{min(request.members or [0])}"

    # --- any ready peer

    def _match_any_ready(self, request: MatchRequest, claim: bool) -> Match | None:
        own_key = self._pair_key(request, self._rank)
        waiting = f"wait:{request.round}"
        value = self._read(own_key) or IDLE
        if value.startswith("met:"):
            self._publish(own_key, IDLE)
            rank, round, tag = map(int, value.split(":")[1:])
            self._match_counts[request.exchange, rank] = tag + 1
            return Match(((rank, round),), tag)
        candidates = [r for r in request.candidates if r not in self.detector.lost]
        if not candidates:
            self._publish(own_key, IDLE)
            return Match((), request.round)
        if value != waiting:
            self._publish(own_key, waiting)
        # Nobody waits for a worker that fails between two rounds, so the detector also checks the next candidate.
        self.detector.ask_soon(self.missing(request)[:1])
        return self._claim(request, own_key, waiting, self._sample(request, candidates)) if claim else None

    def _sample(self, request: MatchRequest, candidates: list[int]) -> list[int]:
        """Return a few random candidates. From a round's second poll on, a candidate that has waited comes first."""
        sample = self._random.sample(candidates, min(SAMPLED_CANDIDATES, len(candidates)))
        is_first_poll = self._sampled_rounds.get(request.exchange) != request.round
        self._sampled_rounds[request.exchange] = request.round
        if is_first_poll or len(sample) == len(candidates):
            return sample
        # The key is overwritten only if it still has the rank that this worker has tried last, so each entry is read.
        key, tried = f"{self.generation}/waiter/{request.exchange}", self._last_waiters.get(request.exchange, "")
        waiter = self._last_waiters[request.exchange] = self.store.compare_set(key, tried, str(self._rank)).decode()
        return [int(waiter), *sample] if int(waiter) in set(candidates) - set(sample) else sample

    def _claim(self, request: MatchRequest, own_key: str, waiting: str, candidates: list[int]) -> Match | None:
        """Claim a waiting candidate that is behind. Returns None if there is none, or if another worker was faster."""
        for rank in candidates:
            value = self._read(self._pair_key(request, rank))
            state, _, round = value.partition(":")
            if state == "wait" and (int(round), rank) < (request.round, self._rank):
                break
        else:
            return None
        if not self._compare_and_set(own_key, waiting, f"busy:{request.round}"):
            return None
        tag = self._match_counts[request.exchange, rank]
        if not self._compare_and_set(self._pair_key(request, rank), value, f"met:{self._rank}:{request.round}:{tag}"):
            self._publish(own_key, waiting)
            return None
        self._publish(own_key, IDLE)
        self._match_counts[request.exchange, rank] = tag + 1
        return Match(((rank, int(round)),), tag)

    @staticmethod
    def _pair_key(request: MatchRequest, rank: int) -> str:
        return f"pair/{request.exchange}/{rank}"

    # --- the store

    def _publish(self, key: str, value: str) -> None:
        self.store.set(f"{self.generation}/{key}", value)

    def _append(self, key: str, entry: str) -> None:
        self.store.append(f"{self.generation}/{key}", f"{entry} ")

    def _read(self, key: str) -> str:
        """Return the value of `key`, or "" if it does not exist."""
        return (peek(self.store, f"{self.generation}/{key}") or b"").decode()

    def _compare_and_set(self, key: str, old: str, new: str) -> bool:
        return bool(self.store.compare_set(f"{self.generation}/{key}", old, new).decode() == new)


def store_lost(rank: int, state: str) -> ExchangeError:
    """Return the error for a lost store. `state` says whether its host has ended or does not answer."""
    help = f"if rank 0 has only finished first, end the script with dist.barrier(). Otherwise {LOST_WORKER_HELP}"
    return ExchangeError("RX0604", f"rank {rank}: no peers can be found, since {STORE_HOST} {state}", help)
