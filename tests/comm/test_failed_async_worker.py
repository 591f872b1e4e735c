"""A worker fails during an asynchronous exchange. The others drop the exchange and continue, or say why they cannot."""

import os
import re
import signal
from typing import Any

import pytest
from member_runs import HEARTBEAT_TIMEOUT, SPECS, logs
from worker_processes import NEVER, Worker, WorkerProcesses

EXCLUDE_AFTER = "relaxc.worker.asynchronous.exchange_manager.EXCLUDE_AFTER"


def start(processes: WorkerProcesses, spec: str, act: str, faulty: int = 3, **job: Any) -> list[Worker]:
    job.setdefault("heartbeat_timeout", NEVER)
    return processes.start_group("wander", 4, spec=SPECS[spec], ranks={faulty: {"act": act}}, **job)


def check_that_the_others_go_on(processes: WorkerProcesses, left: list[Worker], reason: str) -> None:
    """The workers end only when each of them has applied three rounds after the loss."""
    processes.wait(left)
    assert [worker.status for worker in left] == [0, 0, 0], logs(*left)
    assert [worker.event("stats")["lost_workers"] for worker in left] == [1, 1, 1]
    assert 1 <= sum(worker.event("stats")["dropped"] for worker in left) <= 3
    assert [worker.stderr.count(f"relaxc: rank 3 is lost: {reason}") for worker in left] == [1, 0, 0]
    assert {worker.event("consensus")["workers"] for worker in left} == {3}
    assert len({worker.event("consensus")["weight"] for worker in left}) == 1
    assert not any(worker.aborted() for worker in left)


@pytest.mark.slow
@pytest.mark.parametrize(
    "spec", ["swarm", *(pytest.param(spec, marks=pytest.mark.slow) for spec in ("pairs", "ring weights"))]
)
def test_the_others_drop_the_exchange_with_a_killed_worker(processes: WorkerProcesses, spec: str) -> None:
    *left, _ = start(processes, spec, "die", survivors=[0, 1, 2])
    check_that_the_others_go_on(processes, left, "its process has ended")


@pytest.mark.slow
def test_a_worker_without_a_lost_peer_drops_the_round_that_its_peer_has_aborted(processes: WorkerProcesses) -> None:
    ranks = {0: {"sends_nothing": True}, 3: {"act": "die"}}
    job = {"spec": SPECS["ring weights"], "survivors": [0, 1, 2], "heartbeat_timeout": NEVER, "late": 1}
    *left, _ = processes.start_group("wander", 4, ranks=ranks, **job)
    check_that_the_others_go_on(processes, left, "its process has ended")
    assert left[1].event("stats")["dropped"] == 1


@pytest.mark.parametrize("spec", ["swarm", "pairs"])
@pytest.mark.slow
def test_a_stopped_worker_is_excluded_and_is_told_so(processes: WorkerProcesses, spec: str) -> None:
    *left, stopped = start(processes, spec, "stop", survivors=[0, 1, 2], heartbeat_timeout=HEARTBEAT_TIMEOUT)
    check_that_the_others_go_on(processes, left, f"it has not answered for {HEARTBEAT_TIMEOUT} s")
    os.kill(stopped.pid, signal.SIGCONT)
    processes.wait([stopped])
    assert (stopped.status, stopped.event("error")["code"], stopped.aborted()) == (1, "RX0624", False)


@pytest.mark.slow
def test_a_stopped_worker_is_excluded_long_before_the_timeout(processes: WorkerProcesses) -> None:
    ranks = {3: {"act": "stop"}}
    job = {"spec": SPECS["ring weights"], "survivors": [0, 1, 2], "patches": {EXCLUDE_AFTER: 10}}
    *left, _ = processes.start_group("wander", 4, ranks=ranks, **job)
    check_that_the_others_go_on(processes, left, "it has not answered for 10 s")


@pytest.mark.slow
def test_a_minutes_pause_of_the_host_of_the_store_excludes_nobody(processes: WorkerProcesses) -> None:
    job = {"spec": SPECS["swarm"], "patches": {"relaxc.comm.failure_detector.LONG_WAIT": 60}, "rank_0_hosts": True}
    workers = processes.start_group("wander", 4, ranks={0: {"act": "stop"}}, **job)
    processes.until(lambda: "has waited 6" in logs(*workers))
    os.kill(workers[0].pid, signal.SIGCONT)
    for worker in workers:
        worker.tell("end")
    processes.wait(workers)
    assert [worker.status for worker in workers] == [0] * 4, logs(*workers)
    assert [worker.event("stats")["lost_workers"] for worker in workers] == [0] * 4


@pytest.mark.slow
def test_the_host_of_the_store_outlasts_a_slow_workers_detach(processes: WorkerProcesses) -> None:
    job = {"spec": SPECS["swarm"], "patches": {"relaxc.worker.asynchronous.barrier.ANNOUNCE_TIMEOUT": NEVER}}
    workers = processes.start_group("wander", 2, ranks={1: {"barrier_delay": 3}}, rank_0_hosts=True, **job)
    for worker in workers:
        worker.tell("end")
    processes.wait(workers)
    assert [worker.status for worker in workers] == [0, 0], logs(*workers)


@pytest.mark.slow
def test_a_worker_that_holds_the_gil_is_not_lost(processes: WorkerProcesses) -> None:
    workers = start(processes, "ring weights", "hold", heartbeat_timeout=HEARTBEAT_TIMEOUT, held=HEARTBEAT_TIMEOUT + 2)
    processes.wait_for(workers[3], "held")
    for worker in workers:
        worker.tell("end")
    processes.wait(workers)
    assert [worker.status for worker in workers] == [0] * 4, logs(*workers)
    assert [worker.event("stats")["lost_workers"] for worker in workers] == [0] * 4


@pytest.mark.slow
def test_connections_that_stay_broken_do_not_stop_all_exchanges(processes: WorkerProcesses) -> None:
    """All workers answer, so the verdict comes only at the deadline of the round, which begins with the failure."""
    workers = start(
        processes, "ring weights", "reset", patches={"relaxc.worker.asynchronous.async_exchange.HEARTBEAT_TIMEOUT": 1}
    )
    processes.until(lambda: "is lost: it answers, but exchanges between it and rank " in logs(*workers))
    for worker in workers:
        worker.tell("end")
    processes.wait(workers)
    assert not any(worker.aborted() for worker in workers)


@pytest.mark.slow
def test_an_average_of_all_cannot_continue(processes: WorkerProcesses) -> None:
    *left, _ = start(processes, "average", "die")
    processes.wait(left)
    for worker in left:  # a worker may also name the workers that have ended with this error before it
        assert re.search(r"RX0622: .* needs all ranks, and rank (\d, )*3 has failed", worker.event("error")["text"])
        assert not worker.aborted()


@pytest.mark.slow
def test_the_run_ends_with_the_host_of_the_store(processes: WorkerProcesses) -> None:
    _, *left = start(processes, "swarm", "die", faulty=0, rank_0_hosts=True)
    processes.wait(left)
    for rank, worker in enumerate(left, 1):
        text = worker.event("error")["text"]
        assert text.startswith(f"RX0604: rank {rank}: ")
        assert "the process that hosts the TCPStore (rank 0 or torchrun's agent)" in text
        assert not worker.aborted()
