"""A pause of all workers is not a hang, even if it is longer than the timeout."""

import time
from collections.abc import Iterator
from math import inf
from types import SimpleNamespace
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from families import FAMILIES
from pool import Pool
from same_members import same_members
from waiting import HANG, until

from relaxc.comm import failure_detector
from relaxc.comm.failure_detector import Answer, History, LastLongPause, Process, Tracker, ask, own_socket
from relaxc.elastic import verdicts
from relaxc.elastic.protocol import Member, Tally, View
from relaxc.elastic.verdicts import Limits, Verdicts

TIMEOUT = 300
DAY = 86_400.0
LOCAL, PEER = (Member(name, Process(name, "host", 1)) for name in ("local", "peer"))


class SimulatedWorker:
    """A worker with a simulated clock. Its peer responds to liveness probes, but has been idle since time 0."""

    def __init__(self) -> None:
        self.now = 0.0
        self._tracker = Tracker()
        self._verdicts = Verdicts(LOCAL, self._tracker, Limits(heartbeat_timeout=10, timeout=TIMEOUT))

    def evicts_peer_within(self, seconds: int, activity: str) -> bool:
        """Simulate `activity` ("trains", "waits" or "pauses"), and return whether this worker evicts its peer."""
        for _ in range(seconds):
            self.now += 1
            if activity == "trains":
                own_socket().record_event(0)
            elif activity == "waits":
                own_socket().record_wait()
            answer = Answer(iteration=0, idle=self.now, waits=False, stuck=self.now)
            self._tracker[PEER.process] = History(answer, asked=self.now)
            if self._verdicts.of_present_process(Tally(View(1, (LOCAL, PEER))), is_active=activity != "pauses"):
                return True
        return False


@pytest.fixture
def worker() -> Iterator[SimulatedWorker]:
    worker = SimulatedWorker()
    clock = SimpleNamespace(monotonic=lambda: worker.now)
    own_socket().start()
    with patch.object(verdicts, "time", clock), patch.object(failure_detector, "time", clock):
        own_socket().last_pause = LastLongPause(min_seconds=TIMEOUT)
        yield worker
    own_socket().last_pause = LastLongPause()


@pytest.mark.parametrize("activity", ["trains", "waits"])
@pytest.mark.parametrize("pause", [0, 2 * TIMEOUT])
def test_the_timeout_restarts_after_all_workers_pause(worker: SimulatedWorker, pause: int, activity: str) -> None:
    worker.now += pause  # Simulate a suspended process, which runs no checks.
    assert not worker.evicts_peer_within(TIMEOUT, activity)
    assert worker.evicts_peer_within(2, activity)


def test_short_pauses_do_not_hide_a_hang(worker: SimulatedWorker) -> None:
    assert not worker.evicts_peer_within(TIMEOUT - 1, "pauses")
    assert worker.evicts_peer_within(3, "trains")


def test_repeated_long_pauses_do_not_hide_a_hang(worker: SimulatedWorker) -> None:
    assert not worker.evicts_peer_within(TIMEOUT + 10, "pauses")
    assert not worker.evicts_peer_within(10, "trains")
    assert not worker.evicts_peer_within(TIMEOUT + 10, "pauses")
    assert worker.evicts_peer_within(10, "trains")


def resume_after_a_day(rank: int, workers: int, spec: str) -> None:
    """Run one step after a simulated one-day pause, while the peer still appears inactive."""
    read_answer = failure_detector._read_answer

    def read_stale_answer(*arguments):
        answer = read_answer(*arguments)
        return answer._replace(stuck=DAY) if isinstance(answer, Answer) else answer

    model = loops.mlp()
    optimizer = loops.sgd(model)
    with same_members(workers) as membership:
        relaxed = loops.plan(spec).attach(model, optimizer, membership=membership)
        own_socket().last_pause._last_active_at -= DAY
        model(loops.batch(rank, 0)[0]).square().mean().backward()
        optimizer.step()
        peer = membership.view.members[1 - membership.rank].process
        with patch.object(failure_detector, "_read_answer", read_stale_answer):
            until(lambda: (answer := membership.tracker[peer].answer) and answer.stuck == DAY)
            checks = membership.watcher._checks
            until(lambda: membership.watcher._checks > checks + 2)
        assert not membership.watcher.tally.lost
        dist.barrier()  # Keep both workers attached until each has probed the other.
        relaxed.detach()


@pytest.mark.parametrize(
    "family", [name if name == "exact" else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES]
)
def test_no_worker_is_evicted_after_all_workers_pause(pool: Pool, family: str) -> None:
    pool.run(resume_after_a_day, 2, FAMILIES[family])


def join_after_idling(rank: int, workers: int) -> None:
    """Check that a process resets its hang timer before other workers can probe it."""

    def probe_and_agree(iteration: int | None) -> View:
        [answer] = ask([own_socket().process], HANG).values()
        assert answer.stuck <= time.monotonic() - idle_until + 0.001  # The answer is rounded to milliseconds.
        return original_agree(iteration)

    with same_members(workers) as membership:
        own_socket().start()  # Simulate an earlier run that started the socket.
        time.sleep(0.1)
        idle_until = time.monotonic()
        original_agree = membership._agree
        with patch.object(membership, "_agree", probe_and_agree):
            membership.change()


def test_the_idle_time_before_a_run_is_not_a_hang(pool: Pool) -> None:
    pool.run(join_after_idling, 1)


def end_iteration_after_a_day(rank: int, workers: int) -> None:
    with same_members(workers) as membership:
        membership.change()
        own_socket().last_pause._last_active_at -= DAY
        membership.iteration = 1  # From here on, this worker may evict its peers.
        assert own_socket().last_pause.overlap(-inf, inf) >= DAY


def test_a_pause_is_recorded_before_a_worker_may_evict_its_peers(pool: Pool) -> None:
    pool.run(end_iteration_after_a_day, 1)


def evaluate_after_idling(rank: int, workers: int, call: str) -> None:
    model = loops.mlp()
    with same_members(workers) as membership:
        relaxed = loops.plan(FAMILIES["exact"]).attach(model, loops.sgd(model), membership=membership)
        modules = {"eager": model, "compiled": torch.compile(model, backend="eager"), "submodule": model[0]}
        evaluate = torch.no_grad()(modules[call])
        evaluate(loops.batch(rank, 0)[0])
        time.sleep(0.1)
        idle_until = time.monotonic()
        evaluate(loops.batch(rank, 0)[0])
        [answer] = ask([own_socket().process], HANG).values()
        assert answer.stuck <= time.monotonic() - idle_until + 0.001
        relaxed.detach()


@pytest.mark.parametrize("call", ["eager", "compiled", "submodule"])
def test_a_forward_pass_resets_the_hang_timer(pool: Pool, call: str) -> None:
    pool.run(evaluate_after_idling, 1, call)
