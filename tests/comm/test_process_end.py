"""How processes end: by Ctrl-C, with a working plan, and after a fork. A plan lives as long as its model."""

import os
import signal
from typing import Any

import pytest
from member_runs import SPECS
from worker_processes import Worker, WorkerProcesses

pytestmark = pytest.mark.slow
NO_ERRORS = ("relaxc: attached ", "relaxc: rank 0 has finished", "relaxc: rank 1 has finished")
"""The beginnings of harmless lines. A slow worker may notice that the other one has finished."""


def check_end(worker: Worker, status: int = 0) -> None:
    lines = [line for line in worker.stderr.splitlines() if not line.startswith(NO_ERRORS)]
    assert (worker.status, lines) == (status, [])


def run_to_end(processes: WorkerProcesses, behaviour: str, count: int, spec: str = "coded", **job: Any) -> list[Worker]:
    """Run workers, each of which must end with the status 0 and without a message."""
    workers = processes.start_group(behaviour, count, spec=SPECS[spec], **job)
    processes.wait(workers)
    for worker in workers:
        check_end(worker)
    return workers


@pytest.mark.parametrize(("behaviour", "spec"), [("train", "exact"), ("train", "coded"), ("arrive", "coded")])
def test_control_c_ends_a_wait(processes: WorkerProcesses, behaviour: str, spec: str) -> None:
    """The other worker is stopped in the training, or does not come to attach."""
    ranks = {1: {"act": "stop", "late": True}}
    worker, _ = processes.start_group(behaviour, 2, spec=SPECS[spec], shuts_down=True, ranks=ranks)
    processes.wait_for(worker, "waiting")
    os.kill(worker.pid, signal.SIGINT)
    processes.wait([worker])
    assert (worker.event("error")["kind"], worker.status, worker.aborted()) == ("KeyboardInterrupt", 1, False)


def test_sigterm_ends_a_wait(processes: WorkerProcesses) -> None:
    worker, _ = processes.start_group("train", 2, spec=SPECS["coded"], ranks={1: {"act": "stop"}})
    processes.wait_for(worker, "waiting")
    os.kill(worker.pid, signal.SIGTERM)
    processes.wait([worker])
    check_end(worker, -signal.SIGTERM)


def test_gradients_are_exchanged_if_the_result_of_attach_is_dropped(processes: WorkerProcesses) -> None:
    workers = processes.start_group("drop_result", 2, spec=SPECS["coded"])
    processes.wait(workers)
    left, right = (w.event("weights")["sum"] for w in workers)
    assert left == right, "workers have different data, so only an exchange makes their weights equal"


def test_children_of_a_training_process_end(processes: WorkerProcesses) -> None:
    for worker in run_to_end(processes, "fork", 2, shuts_down=True):
        assert worker.event("loaded")["values"] == [float(n) for n in range(8)]
        assert [e["status"] for e in worker.events("child")] == [7, 7]


def test_attach_and_detach_many_times_and_leave_no_thread(processes: WorkerProcesses) -> None:
    run_to_end(processes, "again", 2, second_port=processes.serve().port)


def test_groups_that_overlap(processes: WorkerProcesses) -> None:
    sums = [w.event("sums")["sums"] for w in run_to_end(processes, "overlapping", 3)]
    for ranks in ([0, 1], [1, 2], [0, 1, 2]):
        assert len({sums[rank][str(ranks)] for rank in ranks}) == 1


def test_a_plan_has_its_own_timeout(processes: WorkerProcesses) -> None:
    run_to_end(processes, "other_timeout", 2)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    ("way", "spec"),
    [
        ("leave it", "exact"), ("leave it", "coded"), ("leave it", "late"), ("drop", "coded"),
        ("detach, destroy", "late"), ("destroy, detach", "exact"), ("destroy", "coded"),
    ],
)  # fmt: skip
def test_every_way_to_end(processes: WorkerProcesses, way: str, spec: str, count: int) -> None:
    run_to_end(processes, "leave", count, spec, way=way, shuts_down=True)
