"""Matches the peers of asynchronous exchanges through the TCPStore, in a thread, so that training never blocks.

A worker requests a match for each round of an exchange, and sends nothing before it is matched. So it can withdraw a
request. There are two kinds of requests:

Known peers, such as the neighbours in a ring. Each worker publishes how many rounds it has requested. A round starts
when all its members have requested it.

Any ready peer (`ready_pairs`). Each worker has a key `pair/EXCHANGE/RANK` with one of these values:

    idle            it has no request
    wait:K          its round K waits for a peer
    busy:K          its round K waits, but it is about to claim a peer itself, so nobody may claim it
    met:R:J:N       its round was claimed by round J of rank R. It is match N of the two.

Of two waiting neighbours, the higher rank claims the lower one, with two atomic compare-and-set operations. For
example, rank 0 has `wait:7` and rank 1 has `wait:4`. Rank 1 changes its own key to `busy:4`, and then the key of rank 0
to `met:1:4:0`. Both ranks then set their keys to `idle`, and exchange their rounds 7 and 4.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import msgspec

from relaxc.comm.failure import LOST_WORKER_HELP, STORE_HOST
from relaxc.comm.failure_detector import FailureDetector, Poller
from relaxc.comm.process_groups import RecoverableStore
from relaxc.errors import ExchangeError, WorkerLost

POLL_INTERVAL = 0.005
"""Seconds between two checks of a barrier."""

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
YIELD_FOR = MAX_POLL_INTERVAL
"""Seconds for which a new request lets waiting peers of higher rank claim it, before it claims one of lower rank."""
IDLE = "idle"


class Barrier:
    def __init__(self, store: Any, detector: FailureDetector, timeout: float) -> None:
        self.reached = 0
        """How often this worker has reached the barrier."""
        self._store = store
        self._detector = detector
        self._timeout = timeout

    def any_waiting(self, ranks: Iterable[int]) -> bool:
        """Whether one of `ranks` waits at the next barrier, so that it starts no exchange."""
        return any(self._has_reached(self.reached + 1, r) for r in ranks if r not in self._detector.lost)

    def wait(self, on_wait: Callable[[], None]) -> tuple[int, ...]:
        """Wait until all workers that are not lost have called this method equally often, and return their ranks.

        `on_wait` is called repeatedly, and may raise an error to end the wait. Raises ExchangeError: RX0624 if the
        others went on without this worker, RX0629 if a worker neither trains nor comes.
        """
        self.reached += 1
        detector = self._detector
        key = f"members/{self.reached}"
        self._store.set(f"barrier/{self.reached}/{detector.rank}", "1")
        with detector.waiting() as wait:
            while not self._store.check([key]):
                wait.ranks = [
                    r for r in wait.ranks if r not in detector.lost and not self._has_reached(self.reached, r)
                ]
                if not wait.ranks:
                    break
                on_wait()
                if time.monotonic() - wait.since > self._timeout:
                    self._refuse_idle(wait.ranks)
                time.sleep(POLL_INTERVAL)
        # The first worker to leave fixes the members, since workers read a verdict at slightly different times.
        alive = msgspec.json.encode([r for r in range(len(detector.processes)) if r not in detector.lost]).decode()
        members = msgspec.json.decode(self._store.compare_set(key, "", alive), type=tuple[int, ...])
        if detector.rank not in members:
            raise excluded_by_others(detector)
        return members

    def _has_reached(self, barrier: int, rank: int) -> bool:
        return bool(self._store.check([f"barrier/{barrier}/{rank}"]))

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
        self._requested_at: dict[str, float] = {}
        self._match_counts: Counter[tuple[str, int]] = Counter()
        """By exchange and rank, how often the two were matched."""
        self._existing_keys: set[str] = set()
        self._published_rounds: dict[str, int] = {}
        self._seen_rounds: dict[str, int] = {}
        """By key, the number of rounds that a peer had requested when the key was last read. It only grows."""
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
        self._requested_at[request.exchange] = time.monotonic()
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
            self._existing_keys.clear()
            self._published_rounds.clear()
            self._seen_rounds.clear()
            self.generation = self.barrier.reached

    def members_are_ready(self, request: MatchRequest) -> bool:
        """Whether all members that are alive have requested the round. False for a request to any ready peer."""
        with self._lock:
            return request.members is not None and all(self._has_requested(r, request) for r in self.missing(request))

    def missing(self, request: MatchRequest) -> list[int]:
        """Return the ranks that a request waited for in the last poll. Any thread may call this method."""
        ranks = [r for r in request.members or request.candidates if r != self._rank and r not in self.detector.lost]
        keys = {r: self._key_of("rounds", request.exchange, r) for r in ranks}
        return [r for r in ranks if self._seen_rounds.get(keys[r], 0) <= request.round]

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

    def announce_abort(self, exchange: str, round: int) -> None:
        """Tell the peers that this worker sends no more messages of its round."""
        self._publish(self._key_of("aborted", exchange, self._rank), str(round))

    def any_aborted(self, exchange: str, peers: Iterable[tuple[int, int]]) -> bool:
        """Whether one of the peers of a `Match` has aborted its round."""
        return any(self._read(self._key_of("aborted", exchange, rank)) == str(round) for rank, round in peers)

    # --- known peers

    def _publish_round(self, request: MatchRequest) -> None:
        if request.members is not None and self._published_rounds.get(request.exchange) != request.round:
            self._publish(self._key_of("rounds", request.exchange, self._rank), str(request.round + 1))
            self._published_rounds[request.exchange] = request.round

    def _match_known_peers(self, request: MatchRequest) -> Match | None:
        assert request.members is not None
        self._publish_round(request)
        peers = [r for r in request.members if r != self._rank and r not in self.detector.lost]
        if [r for r in peers if not self._has_requested(r, request)]:  # reads all peers, since `missing` needs them
            return None
        return Match(tuple((r, request.round) for r in peers), request.round)

    def _has_requested(self, rank: int, request: MatchRequest) -> bool:
        key = self._key_of("rounds", request.exchange, rank)
        if self._seen_rounds.get(key, 0) <= request.round:
            self._seen_rounds[key] = int(self._read(key) or 0)
        return self._seen_rounds[key] > request.round

    # --- any ready peer

    def _match_any_ready(self, request: MatchRequest, claim: bool) -> Match | None:
        own_key = self._key_of("pair", request.exchange, self._rank)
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
        self.detector.ask_soon([min(candidates, key=lambda rank: (rank < self._rank, rank))])
        return self._claim(request, own_key, waiting, candidates) if claim else None

    def _claim(self, request: MatchRequest, own_key: str, waiting: str, candidates: list[int]) -> Match | None:
        """Claim a waiting candidate of lower rank. Returns None if there is none, or if another worker was faster."""
        lower = _rotate([r for r in candidates if r < self._rank], request.round)
        keys = {r: self._key_of("pair", request.exchange, r) for r in lower}
        claimable = {r: value for r, key in keys.items() if (value := self._read(key)).startswith("wait:")}
        if claimable and self._yields_to_higher_rank(request, [r for r in candidates if r > self._rank]):
            return None
        if not claimable or not self._compare_and_set(own_key, waiting, f"busy:{request.round}"):
            return None
        for rank, value in claimable.items():
            tag = self._match_counts[request.exchange, rank]
            claim = f"met:{self._rank}:{request.round}:{tag}"
            if self._compare_and_set(keys[rank], value, claim):
                self._publish(own_key, IDLE)
                self._match_counts[request.exchange, rank] = tag + 1
                return Match(((rank, int(value.removeprefix("wait:"))),), tag)
        self._publish(own_key, waiting)
        return None

    def _yields_to_higher_rank(self, request: MatchRequest, higher: list[int]) -> bool:
        """Whether to let a waiting peer of higher rank claim this worker. Otherwise that peer could wait forever."""
        is_new = time.monotonic() - self._requested_at[request.exchange] < YIELD_FOR
        return is_new and any(self._read(self._key_of("pair", request.exchange, r)).startswith("wait:") for r in higher)

    # --- the store

    @staticmethod
    def _key_of(kind: str, exchange: str, rank: int) -> str:
        return f"{kind}/{exchange}/{rank}"

    def _publish(self, key: str, value: str) -> None:
        self.store.set(f"{self.generation}/{key}", value)

    def _read(self, key: str) -> str:
        """Return the value of `key`, or "" if it does not exist. `store.get` alone would wait for it."""
        if key not in self._existing_keys and not self.store.check([f"{self.generation}/{key}"]):
            return ""
        self._existing_keys.add(key)
        value: bytes = self.store.get(f"{self.generation}/{key}")
        return value.decode()

    def _compare_and_set(self, key: str, old: str, new: str) -> bool:
        return bool(self.store.compare_set(f"{self.generation}/{key}", old, new).decode() == new)


def store_lost(rank: int, state: str) -> ExchangeError:
    """Return the error for a lost store. `state` says whether its host has ended or does not answer."""
    help = f"if rank 0 has only finished first, end the script with dist.barrier(). Otherwise {LOST_WORKER_HELP}"
    return ExchangeError("RX0604", f"rank {rank}: no peers can be found, since {STORE_HOST} {state}", help)


def _rotate(ranks: list[int], round: int) -> list[int]:
    """Start with another rank in each round, so that none is preferred."""
    start = round % len(ranks) if ranks else 0
    return ranks[start:] + ranks[:start]
