"""A worker fails during the training. All others end with an error that names it, within the time limit."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

import pytest
from cases import pairs
from worker_processes import Worker, WorkerProcesses

from relaxc.runtime.detection.detector import SILENT

TIMEOUT, REPORT_TIMEOUT, SLACK = 3, 3, 6
"""The timeout of attach, that of failure reports (programs/behaviours.py), and the tolerance for a busy machine, in
seconds."""
LOST = {
    f"{act}-{spec}-{workers}": (act, spec, workers)
    for spec, workers, act in pairs([("none", 4), ("all", 4), ("late", 4), ("all", 2), ("none", 2)], ["die", "stop"])
}
Scenarios = dict[str, list[Worker]]


@pytest.fixture(scope="module")
def scenarios(processes: WorkerProcesses) -> Scenarios:
    """All scenarios start together, since they mostly wait."""
    lost = {
        name: processes.start(
            "train",
            workers,
            spec=spec,
            timeout=TIMEOUT,
            steps=400,
            brisk=workers > 2,
            ranks={workers - 1: {"at": 3, "act": act, "inside": True}},
        )
        for name, (act, spec, workers) in LOST.items()
    }
    for name, job in OTHERS.items():
        lost[name] = processes.start("train", **{"timeout": TIMEOUT, "steps": 400, "spec": "all", "brisk": True, **job})
    lost["finishes early"] = processes.start("finish_early", 2, brisk=True)
    return lost


OTHERS: dict[str, dict[str, Any]] = {
    "host dies": {"workers": 3, "store": "tcp", "ranks": {0: {"at": 3, "act": "die"}}},
    "host stops": {"workers": 3, "store": "tcp", "ranks": {0: {"at": 3, "act": "stop"}}},
    "busy": {
        "workers": 4, "store": "tcp",
        "ranks": {1: {"at": 3, "act": "die"}, 2: {"at": 3, "act": "compute", "seconds": 9},
                  3: {"at": 3, "act": "spin", "seconds": 4}},
    },
    "killed": {"workers": 3, "timeout": 1000, "report_timeout": 1000, "ranks": {1: {"at": 3, "act": "die", "inside": True}}},
    "killed, with child": {
        "workers": 3, "timeout": 1000, "report_timeout": 1000,
        "ranks": {1: {"at": 3, "act": "die with child", "inside": True}},
    },
    "debugger": {"workers": 2, "timeout": 1000, "steps": 6, "ranks": {1: {"at": 3, "act": "stop"}}},
    "own fault": {"workers": 3, "ranks": {1: {"at": 3, "act": "fault"}}},
    "own fault inside": {"workers": 3, "spec": "none", "ranks": {1: {"at": 3, "act": "fault", "inside": True}}},
    "fewer": {"workers": 3, "ranks": {2: {"steps": 3, "detach": True}}},
    "fewer, consensus": {"workers": 3, "spec": "mix", "ranks": {2: {"steps": 3, "consensus": True}}},
    "fewer, alive": {"workers": 3, "spec": "none", "ranks": {2: {"steps": 3, "linger": 15}}},
}  # fmt: skip


def survivors(processes: WorkerProcesses, workers: list[Worker], lost: int, extra: float = 0) -> list[dict[str, Any]]:
    """Return the errors of all workers but `lost`. Each must have ended in time and without a crash."""
    rest = [w for rank, w in enumerate(workers) if rank != lost]
    processes.wait(rest, 90)
    errors = []
    for worker in rest:
        error = worker.event("error")
        assert worker.status == 1
        assert not worker.aborted()
        assert error["kind"] in ("WorkerLost", "ExchangeError")
        since = [e["time"] for e in workers[lost].events("act")] or [workers[lost].events("step")[-1]["time"]]
        assert error["time"] - since[0] < TIMEOUT + REPORT_TIMEOUT + SLACK + extra
        errors.append(error)
    return errors


@pytest.mark.parametrize("name", LOST)
def test_survivors_name_the_worker_that_died_or_stopped(
    processes: WorkerProcesses, scenarios: Scenarios, name: str
) -> None:
    workers, lost = scenarios[name], len(scenarios[name]) - 1
    for rank, error in enumerate(survivors(processes, workers, lost)):
        assert error["code"] == "RX0603"
        assert f"rank {rank}: the exchange failed at iteration " in error["text"]
        assert "bucket " in error["text"]
        assert f"; missing: rank {lost} (" in error["text"]
    assert workers[0].stderr.count(f"relaxc: rank {lost} is lost: ") == 1
    if LOST[name][0] == "die":
        processes.wait(workers, 5)
        assert workers[lost].status == -signal.SIGKILL
        return
    # Resume the stopped worker. It learns that the others have reported it as failed.
    assert workers[lost].status is None and workers[lost].pid is not None
    os.kill(workers[lost].pid, signal.SIGCONT)
    processes.wait(workers, TIMEOUT + REPORT_TIMEOUT + SLACK)
    error = workers[lost].event("error")
    assert not workers[lost].aborted()
    assert (error["code"], workers[lost].status) == ("RX0603", 1)
    assert f"rank {lost}: the exchange failed at iteration " in error["text"]
    assert "the other workers waited for this one until the timeout and gave up" in error["text"]


@pytest.mark.parametrize(("name", "how"), [("host dies", "has ended"), ("host stops", "does not answer")])
def test_the_host_of_the_store_fails(processes: WorkerProcesses, scenarios: Scenarios, name: str, how: str) -> None:
    for number, error in enumerate(survivors(processes, scenarios[name], 0)):
        assert error["code"] == "RX0604"
        assert f"rank {number + 1}: the exchange failed at iteration 3, bucket " in error["text"]
        assert f"the process that hosts the TCPStore (rank 0 or torchrun's agent) {how}" in error["text"]
    stopped = scenarios[name][0]
    if stopped.status is None and stopped.pid is not None:
        os.kill(stopped.pid, signal.SIGKILL)


def test_a_busy_worker_is_not_reported_as_missing(processes: WorkerProcesses, scenarios: Scenarios) -> None:
    errors = survivors(processes, scenarios["busy"], 1, extra=9)
    for rank, error in zip((0, 2, 3), errors, strict=True):
        assert error["code"] == "RX0603"
        assert error["text"].startswith(f"RX0603: rank {rank}: ")
        assert "; missing: rank 1 (" in error["text"]


@pytest.mark.parametrize("name", ["killed", "killed, with child"])
def test_a_killed_worker_is_named_without_any_timeout(
    processes: WorkerProcesses, scenarios: Scenarios, name: str
) -> None:
    for error in survivors(processes, scenarios[name], 1):
        assert "; missing: rank 1 (" in error["text"]


def test_a_synchronous_run_waits_for_a_silent_worker_until_its_timeout(
    processes: WorkerProcesses, scenarios: Scenarios
) -> None:
    """The worker may only have stopped in a debugger."""
    workers = scenarios["debugger"]
    stopped = processes.wait_for(workers[1], "act", 30)["time"]
    time.sleep(max(0.0, stopped + SILENT + 3 - time.monotonic()))
    while workers[1].pid is None:
        processes.look(0.1)
    os.kill(workers[1].pid, signal.SIGCONT)
    processes.wait(workers, 30)
    assert [worker.status for worker in workers] == [0, 0], [worker.stderr for worker in workers]


def test_a_worker_whose_last_message_outlives_it_is_not_lost(processes: WorkerProcesses, scenarios: Scenarios) -> None:
    workers = scenarios["finishes early"]
    processes.wait(workers, 30)
    assert [worker.status for worker in workers] == [0, 0], workers[0].stderr
    assert "is lost" not in workers[0].stderr


LEFT = {"own fault": "; missing: rank 1 (", "own fault inside": "an exception interrupted backward() on rank 1"}


@pytest.mark.parametrize("name", LEFT)
def test_a_worker_that_ends_by_its_own_exception(processes: WorkerProcesses, scenarios: Scenarios, name: str) -> None:
    for error in survivors(processes, scenarios[name], 1):
        assert LEFT[name] in error["text"]
    faulty = scenarios[name][1]
    processes.wait([faulty], 10)
    assert faulty.status == 1 and not faulty.aborted()
    assert "ValueError: a mistake in the user's code" in faulty.stderr


@pytest.mark.parametrize("name", ["fewer", "fewer, alive"])
def test_a_worker_that_trains_fewer_steps(processes: WorkerProcesses, scenarios: Scenarios, name: str) -> None:
    for error in survivors(processes, scenarios[name], 2, extra=5):
        assert "iteration 3" in error["text"]
        assert "rank 2" in error["text"].split(";")[1]
    processes.wait(scenarios[name], 30)
    assert scenarios[name][2].status == 0


def test_a_worker_that_calls_consensus_early(processes: WorkerProcesses, scenarios: Scenarios) -> None:
    for error in survivors(processes, scenarios["fewer, consensus"], 2, extra=5):
        assert "rank 2 called consensus(), and rank 0, 1 did not" in error["text"]
        assert "relaxed.join()" in error["text"]
