"""A worker fails during the training. All others end with an error that names it."""

import os
import re
import signal
from typing import Any

import pytest
from families import FAMILIES
from folders import ROOT
from member_runs import SPECS
from worker_processes import NEVER, Worker, WorkerProcesses

from relaxc.comm.failure_detector import HEARTBEAT_TIMEOUT

FAILURE = "relaxc.comm.failure"
GUIDE = ROOT / "docs" / "how-to" / "failed-worker.md"
TIMEOUT = 3
"""The timeout of exchanges in seconds, from the moment when all workers have made three steps."""


def start(processes: WorkerProcesses, workers: int, spec: str = "coded", **job: Any) -> list[Worker]:
    """Start workers that wait for each report of a failure, unless the job has other `patches`."""
    job.setdefault("patches", {f"{FAILURE}.REPORT_TIMEOUT": NEVER})
    return processes.start_group("train", workers, spec=SPECS[spec], **job)


def survivors(processes: WorkerProcesses, workers: list[Worker], lost: int) -> list[dict[str, Any]]:
    """Return the errors of all workers but `lost`. Each must have ended without a crash."""
    rest = [w for rank, w in enumerate(workers) if rank != lost]
    processes.wait(rest)
    for worker in rest:
        assert worker.status == 1 and not worker.aborted()
        assert worker.event("error")["kind"] in ("WorkerLost", "ExchangeError")
    return [worker.event("error") for worker in rest]


def check_that_the_last_rank_is_named(processes: WorkerProcesses, workers: list[Worker]) -> list[dict[str, Any]]:
    lost = len(workers) - 1
    errors = survivors(processes, workers, lost)
    for rank, error in enumerate(errors):
        assert error["text"].startswith(f"RX0603: rank {rank}: the exchange failed at ")
        assert f"; missing: rank {lost} (" in error["text"]
        assert f'The guide "{GUIDE.read_text().splitlines()[0].removeprefix("# ")}" shows' in error["text"]
    assert workers[0].stderr.count(f"relaxc: rank {lost} is lost: ") == 1
    return errors


@pytest.mark.parametrize(
    ("spec", "count", "act"),
    [
        ("exact", 3, "die"),
        pytest.param("coded", 4, "die", marks=pytest.mark.slow),
        pytest.param("late", 2, "die", marks=pytest.mark.slow),
        pytest.param("coded", 3, "die with child", marks=pytest.mark.slow),
    ],
)
def test_a_killed_worker_is_named_without_any_timeout(
    processes: WorkerProcesses, spec: str, count: int, act: str
) -> None:
    workers = start(processes, count, spec, shuts_down=count == 2, ranks={count - 1: {"act": act, "inside": True}})
    try:
        check_that_the_last_rank_is_named(processes, workers)
    finally:
        workers[-1].tell("go")  # ends its child


@pytest.mark.parametrize(("spec", "count"), [("exact", 2), ("coded", 4), ("late", 3)])
@pytest.mark.slow
def test_a_stopped_worker_is_named_after_the_timeout(processes: WorkerProcesses, spec: str, count: int) -> None:
    patches = {f"{FAILURE}.READ_TIMEOUT": NEVER, f"{FAILURE}.IDLE_AFTER": NEVER}
    ranks = {count - 1: {"act": "stop", "inside": True}}
    workers = start(processes, count, spec, timeout=TIMEOUT, shuts_down=count == 2, patches=patches, ranks=ranks)
    for error in check_that_the_last_rank_is_named(processes, workers):
        assert re.search(r"failed at iteration \d, bucket \d", error["text"])
    stopped = workers[-1]
    os.kill(stopped.pid, signal.SIGCONT)
    processes.wait([stopped])
    text = stopped.event("error")["text"]
    assert (stopped.status, stopped.aborted()) == (1, False)
    assert text.startswith(f"RX0603: rank {count - 1}: the exchange failed at iteration ")
    assert "the other workers waited for this one until the timeout and gave up" in text


@pytest.mark.parametrize(
    ("act", "job", "how"), [("die", {}, "has ended"), ("stop", {"timeout": TIMEOUT, "patches": {}}, "does not answer")]
)
@pytest.mark.slow
def test_the_host_of_the_store_fails(processes: WorkerProcesses, act: str, job: dict[str, Any], how: str) -> None:
    workers = start(processes, 3, rank_0_hosts=True, ranks={0: {"act": act}}, **job)
    for rank, error in enumerate(survivors(processes, workers, 0), 1):
        assert f"RX0604: rank {rank}: the exchange failed at iteration 3, bucket " in error["text"]
        assert f"the process that hosts the TCPStore (rank 0 or torchrun's agent) {how}" in error["text"]


@pytest.mark.slow
def test_a_busy_worker_is_not_reported_as_missing(processes: WorkerProcesses) -> None:
    ranks = {1: {"act": "compute"}, 2: {"act": "spin"}, 3: {"act": "die"}}
    workers = start(processes, 4, timeout=TIMEOUT, ranks=ranks)
    processes.wait(workers[:1])
    for busy in workers[1:3]:
        busy.tell("go")
    check_that_the_last_rank_is_named(processes, workers)


@pytest.mark.slow
def test_a_synchronous_run_waits_for_a_silent_worker_until_its_timeout(processes: WorkerProcesses) -> None:
    """The worker may only have stopped in a debugger. Other runs would have excluded it after HEARTBEAT_TIMEOUT seconds."""
    patches = {"relaxc.comm.failure_detector.LONG_WAIT": HEARTBEAT_TIMEOUT + 2}
    waiting, stopped = start(processes, 2, patches=patches, ranks={1: {"act": "stop"}})
    processes.until(lambda: "for rank 1 (does not answer at " in waiting.stderr, lambda: waiting.status is None)
    os.kill(stopped.pid, signal.SIGCONT)
    processes.wait([waiting, stopped])
    assert (waiting.status, stopped.status) == (0, 0), waiting.stderr


@pytest.mark.slow
def test_a_worker_whose_last_message_outlives_it_is_not_lost(processes: WorkerProcesses) -> None:
    workers = processes.start_group("finish_early", 2, spec=FAMILIES["exact"])
    processes.wait(workers)
    assert [worker.status for worker in workers] == [0, 0], workers[0].stderr
    assert "is lost" not in workers[0].stderr


@pytest.mark.parametrize(
    ("inside", "cause"), [(False, "; missing: rank 1 ("), (True, "an exception interrupted backward() on rank 1")]
)
@pytest.mark.slow
def test_a_worker_that_ends_by_its_own_exception(processes: WorkerProcesses, inside: bool, cause: str) -> None:
    workers = start(processes, 3, "exact", ranks={1: {"act": "fault", "inside": inside}})
    for error in survivors(processes, workers, 1):
        assert cause in error["text"]
    processes.wait(workers)
    assert workers[1].status == 1 and not workers[1].aborted()
    assert "ValueError: a mistake in the user's code" in workers[1].stderr


@pytest.mark.parametrize("then", ["detach", "lingers"])
@pytest.mark.slow
def test_a_worker_that_trains_fewer_steps(processes: WorkerProcesses, then: str) -> None:
    workers = start(processes, 3, "exact", timeout=TIMEOUT, ranks={2: {"steps": 0, then: True}})
    for error in survivors(processes, workers, 2):
        if then == "detach":
            assert "rank 2 has left its loop after 3 steps" in error["text"]
        else:
            assert re.search(r"at iteration 3[^;]*; (missing: )?rank (\d, )*2", error["text"])
    workers[2].tell("go")
    processes.wait(workers)
    assert workers[2].status == 0


@pytest.mark.slow
def test_a_worker_that_calls_consensus_early(processes: WorkerProcesses) -> None:
    workers = start(processes, 3, "mix", timeout=TIMEOUT, ranks={2: {"steps": 0, "consensus": True}})
    for error in survivors(processes, workers, 2):
        assert "rank 2 called consensus(), and rank 0, 1 did not" in error["text"]
        assert "the same number of batches" in error["text"]
