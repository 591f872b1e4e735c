"""How processes end: by Ctrl-C, with a working plan, and after a fork. A plan lives as long as its model."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

import pytest
from cases import one_in
from worker_processes import Worker, WorkerProcesses

WAYS = ["leave it", "drop", "detach, destroy", "destroy, detach", "destroy"]


def clean(worker: Worker, status: int = 0) -> None:
    lines = [line for line in worker.stderr.splitlines() if not line.startswith("relaxc: attached ")]
    assert (worker.status, lines) == (status, [])


@pytest.fixture(scope="module")
def scenarios(processes: WorkerProcesses) -> dict[str, list[Worker]]:
    def start(behaviour: str, workers: int, **job: Any) -> list[Worker]:
        return processes.start(behaviour, workers, **{"spec": "all", **job})

    started = {
        f"interrupted {spec}": start("train", 2, spec=spec, timeout=100, steps=400, ranks={1: {"at": 3, "act": "stop"}})
        for spec in ("none", "all")
    }
    started["interrupted at attach"] = start("train", 2, timeout=100, steps=3, ranks={1: {"absent": 6, "brisk": True}})
    started["terminated"] = start("train", 2, timeout=100, steps=400, brisk=True, ranks={1: {"at": 3, "act": "stop"}})
    started["dropped"] = start("drop_result", 2, brisk=True)
    started["fork"] = start("fork", 2)
    started["again"] = start("again", 2, stores=[processes.store("tcp"), processes.store("file")], times=6, brisk=True)
    started["overlapping"] = start("overlapping", 3, brisk=True)
    started["other timeout"] = start("other_timeout", 2, brisk=True)
    return started


@pytest.mark.parametrize("name", ["interrupted none", "interrupted all", "interrupted at attach"])
def test_control_c_ends_a_wait_at_once(processes: WorkerProcesses, scenarios: Any, name: str) -> None:
    worker, other = scenarios[name]
    if name == "interrupted at attach":
        processes.wait_for(worker, "attaching", 20)
    else:
        processes.wait_for(other, "act", 20)
    time.sleep(1)  # by now it waits for the stopped one
    assert worker.pid is not None
    sent = time.monotonic()
    os.kill(worker.pid, signal.SIGINT)
    processes.wait([worker], 15)
    assert worker.event("error")["kind"] == "KeyboardInterrupt"
    assert worker.event("error")["time"] - sent < 2
    assert worker.status in (-signal.SIGINT, 130, 1)
    assert not worker.aborted()


def test_sigterm_ends_a_wait(processes: WorkerProcesses, scenarios: Any) -> None:
    worker, other = scenarios["terminated"]
    processes.wait_for(other, "act", 20)
    assert worker.pid is not None
    os.kill(worker.pid, signal.SIGTERM)
    processes.wait([worker], 10)
    clean(worker, -signal.SIGTERM)


def test_gradients_are_exchanged_if_the_result_of_attach_is_dropped(processes: WorkerProcesses, scenarios: Any) -> None:
    processes.wait(scenarios["dropped"], 30)
    left, right = (w.event("weights")["sum"] for w in scenarios["dropped"])
    assert left == right, "workers have different data, so only an exchange makes their weights equal"


def test_children_of_a_training_process_end(processes: WorkerProcesses, scenarios: Any) -> None:
    processes.wait(scenarios["fork"], 60)
    for worker in scenarios["fork"]:
        assert worker.event("loaded")["values"] == [float(n) for n in range(8)]
        assert [e["status"] for e in worker.events("child")] == [7, 7]
        clean(worker)


def test_attach_and_detach_many_times(processes: WorkerProcesses, scenarios: Any) -> None:
    processes.wait(scenarios["again"], 60)
    for worker in scenarios["again"]:
        clean(worker)
        assert worker.event("threads")["ours"] == [], "detach ends its threads"


def test_groups_that_overlap(processes: WorkerProcesses, scenarios: Any) -> None:
    processes.wait(scenarios["overlapping"], 30)
    for worker in scenarios["overlapping"]:
        clean(worker)
    sums = [w.event("sums")["sums"] for w in scenarios["overlapping"]]
    for ranks in ([0, 1], [1, 2], [0, 1, 2]):
        assert len({sums[rank][str(ranks)] for rank in ranks}) == 1


def test_a_plan_has_its_own_timeout(processes: WorkerProcesses, scenarios: Any) -> None:
    processes.wait(scenarios["other timeout"], 30)
    for worker in scenarios["other timeout"]:
        clean(worker)


def test_every_way_to_end(processes: WorkerProcesses) -> None:
    """The exit status is 0 and stderr empty. Each way is repeated, since a thread that outlives its memory crashes
    rarely."""
    specs = ("none", "all", "late")
    workers = [
        w
        for count in one_in(2, (2, 1))
        for way in WAYS
        for w in processes.start("leave", count, spec=specs[WAYS.index(way) % 3], way=way)
    ]
    workers += [w for spec in one_in(4, specs * 3) for w in processes.start("leave", 1, spec=spec, way="leave it")]
    processes.wait(workers, 120)
    for worker in workers:
        clean(worker)
