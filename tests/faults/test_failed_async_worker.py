"""A worker fails during an asynchronous exchange. The others drop the exchange and continue, or say why they cannot."""

from __future__ import annotations

import itertools
import os
import signal
from typing import Any

import pytest
from worker_processes import Worker, WorkerProcesses

TIMEOUT, SECONDS, AT = 5, 10, 1
Scenarios = dict[str, list[Worker]]
SCENARIOS: dict[str, dict[str, Any]] = {
    "ready, die": {"spec": "ready", "ranks": {3: {"act": "die"}}},
    "pairs, die": {"spec": "pairs", "ranks": {3: {"act": "die"}}},
    "ring, die": {"spec": "ring weights", "ranks": {3: {"act": "die"}}},
    "ready, stop": {"spec": "ready", "ranks": {3: {"act": "stop"}}},
    "pairs, stop": {"spec": "pairs", "ranks": {3: {"act": "stop"}}},
    "ring, stop": {"spec": "ring weights", "timeout": 1000, "ranks": {3: {"act": "stop"}}},
    "ring, hold": {"spec": "ring weights", "timeout": 8, "ranks": {3: {"act": "hold", "held": 7}}},
    "ring, reset": {"spec": "ring weights", "ranks": {3: {"act": "reset"}}},
    "average, die": {"spec": "average", "ranks": {3: {"act": "die"}}},
    "host dies": {"spec": "ready", "ranks": {0: {"act": "die"}}},
}
GO_ON = ["ready, die", "pairs, die", "ring, die", "ready, stop", "pairs, stop", "ring, stop"]


@pytest.fixture(scope="module")
def scenarios(processes: WorkerProcesses) -> Scenarios:
    """All scenarios start together, since they mostly wait."""
    given = {"timeout": TIMEOUT, "seconds": SECONDS, "at": AT, "brisk": True, "store": "tcp"}
    jobs = {name: given | job | ({"survivors": [0, 1, 2]} if name in GO_ON else {}) for name, job in SCENARIOS.items()}
    return {name: processes.start("wander", 4, **job) for name, job in jobs.items()}


def rest(workers: list[Worker], lost: int) -> list[Worker]:
    return [worker for rank, worker in enumerate(workers) if rank != lost]


@pytest.mark.parametrize("name", GO_ON)
def test_the_others_drop_the_exchange_and_continue(processes: WorkerProcesses, scenarios: Scenarios, name: str) -> None:
    workers = scenarios[name]
    processes.wait(rest(workers, 3), 90)
    left = rest(workers, 3)
    assert [worker.status for worker in left] == [0, 0, 0], [worker.stderr for worker in left]
    dropped = 0
    for worker in left:
        stats = worker.event("stats")
        assert stats["lost_workers"] == 1
        dropped += stats["dropped"]
        steps = worker.events("step")
        noticed = next(step for step in steps if step["lost_workers"])
        assert steps[-1]["applied"] > noticed["applied"] + 1  # the remaining workers continue to exchange
        assert max(b["time"] - a["time"] for a, b in itertools.pairwise(steps)) < TIMEOUT  # no step blocked
    assert 1 <= dropped <= 3
    reason = "its process has ended" if "die" in name else "it has not answered for "
    assert [worker.stderr.count(f"relaxc: rank 3 is lost: {reason}") for worker in left] == [1, 0, 0]
    assert {worker.event("consensus")["workers"] for worker in left} == {3}
    assert len({worker.event("consensus")["weight"] for worker in left}) == 1
    assert not any(worker.aborted() for worker in left)


@pytest.mark.parametrize("name", ["ready, stop", "pairs, stop"])
def test_a_resumed_worker_is_told_that_it_was_excluded(
    processes: WorkerProcesses, scenarios: Scenarios, name: str
) -> None:
    workers = scenarios[name]
    processes.wait(rest(workers, 3), 90)
    assert workers[3].status is None and workers[3].pid is not None
    # Rank 0, which hosted the store, has ended, so the resumed worker notices at least the lost store.
    os.kill(workers[3].pid, signal.SIGCONT)
    processes.wait(workers, 20)
    assert workers[3].status == 1
    assert workers[3].event("error")["code"] in ("RX0624", "RX0604")
    assert not workers[3].aborted()


def test_a_worker_that_holds_the_gil_is_not_lost(processes: WorkerProcesses, scenarios: Scenarios) -> None:
    """It holds the GIL for 7 s, and a silent worker would be lost after 4 s."""
    workers = scenarios["ring, hold"]
    processes.wait(workers, 60)
    assert [worker.status for worker in workers] == [0] * 4, [worker.stderr for worker in workers]
    assert workers[3].events("act") and [worker.event("stats")["lost_workers"] for worker in workers] == [0] * 4


def test_connections_that_stay_broken_do_not_stop_all_exchanges(
    processes: WorkerProcesses, scenarios: Scenarios
) -> None:
    """All workers answer, so the verdict comes only at the deadline of the round."""
    workers = scenarios["ring, reset"]
    processes.wait(workers, 60)
    assert any("is lost: it answers, but exchanges between it and rank " in worker.stderr for worker in workers)
    assert not any(worker.aborted() for worker in workers)


def test_an_average_of_all_cannot_continue(processes: WorkerProcesses, scenarios: Scenarios) -> None:
    workers = scenarios["average, die"]
    processes.wait(workers, 60)
    for worker in rest(workers, 3):  # rank 0 hosts the store, so the others may report a lost store instead
        assert worker.event("error")["code"] in ("RX0622", "RX0604")
        assert not worker.aborted()
    assert workers[0].event("error")["code"] == "RX0622"
    assert "needs all ranks, and rank 3 has failed" in workers[0].event("error")["text"]


def test_the_run_ends_with_the_host_of_the_store(processes: WorkerProcesses, scenarios: Scenarios) -> None:
    workers = scenarios["host dies"]
    processes.wait(workers, 60)
    for rank, worker in enumerate(workers[1:], 1):
        error = worker.event("error")
        assert error["code"] == "RX0604"
        assert f"rank {rank}: " in error["text"]
        assert "the process that hosts the TCPStore (rank 0 or torchrun's agent)" in error["text"]
        assert not worker.aborted()
