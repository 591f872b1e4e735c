"""Workers fail and join while the others train on, in an ordinary loop."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cases import one_in
from scripted_membership import Views
from worker_processes import Worker, WorkerProcesses, scaled_timeout


class Run:
    def __init__(self, processes: WorkerProcesses, folder: Path, spec: str, **job: object) -> None:
        self.processes, self.views, self._until = processes, Views(), folder / f"end{time.monotonic()}"
        self.workers: list[Worker] = []
        self._job = {"spec": spec, "port": self.views.port, "until": str(self._until), "brisk": True, **job}

    def start(self, *names: str, **job: object) -> list[Worker]:
        ranks = {number: {"name": name} for number, name in enumerate(names)}
        started = self.processes.start("elastic", len(names), store="tcp", ranks=ranks, **(self._job | job))
        self.workers += started
        return started

    def kill(self, worker: Worker) -> None:
        assert worker.pid is not None
        os.kill(worker.pid, signal.SIGKILL)

    def until(self, true: Callable[[], object]) -> None:
        end = time.monotonic() + scaled_timeout(30)
        while not true():
            assert time.monotonic() < end, "\n".join(f"{w.events('step')[-1:]} {w.stderr}" for w in self.workers)
            self.processes.look(0.02)

    def end(self, *workers: Worker) -> None:
        self._until.touch()
        self.processes.wait(list(workers), 30)
        assert [w.status for w in workers] == [0] * len(workers), [w.stderr for w in workers]


def steps(worker: Worker, view: int) -> dict[int, str]:
    """Return the weights after each iteration of a view, by iteration."""
    return {s["iteration"]: s["weights"] for s in worker.events("step") if s["view"] == view}


def start_of(worker: Worker, view: int) -> str:
    """The weights with which a view begins."""
    return str(next(v["weights"] for v in worker.events("view") if v["number"] == view))


ASYNCHRONOUS = ["8 bits", "ready", "pairs", "ring weights", "adpsgd", "average"]
PERIODS = {"none": 1, "all": 1, "late": 1, "momentum": 1, "updates": 4, "choco": 0, "mix": 0}
"""By spec, after how many iterations the weights are the same on all workers. 0: they always differ."""


@pytest.mark.parametrize("spec", [*PERIODS, *one_in(6, ASYNCHRONOUS)])
def test_a_run_goes_on_without_a_killed_worker_and_takes_it_back(
    processes: WorkerProcesses, tmp_path: Path, spec: str
) -> None:
    run = Run(processes, tmp_path, spec)
    first, second, third = run.start("a", "b", "c")
    run.views.form("a", "b", "c")
    run.until(lambda: len(steps(third, 1)) > 5)
    run.kill(third)
    run.views.form("a", "b")
    run.until(lambda: all(len(steps(w, 2)) > 12 for w in (first, second)))
    [again] = run.start("d")
    run.views.form("a", "b", "d")
    run.until(lambda: all(len(steps(w, 3)) > 12 for w in (first, second, again)))
    run.end(first, second, again)
    assert again.event("attached")["iteration"] > 12
    for view, workers in ((2, [first, second]), (3, [first, second, again])):
        common = set.intersection(*(set(steps(w, view)) for w in workers))
        synchronized = [n for n in common if PERIODS.get(spec) and n % PERIODS[spec] == 0]
        assert len(synchronized) > 1 or not PERIODS.get(spec)
        for iteration in synchronized:
            assert len({steps(w, view)[iteration] for w in workers}) == 1
        if spec == "choco":  # its states describe neighbours, so they are reset, which needs equal weights
            assert len({start_of(w, view) for w in workers}) == 1


def survivors_agree(workers: list[Worker], view: int, period: int) -> bool:
    """Whether the weights are the same bits after the last three iterations that synchronize them."""
    common = set.intersection(*(set(steps(w, view)) for w in workers))
    last = sorted(n for n in common if n % period == 0)[-3:]
    return len(last) == 3 and all(len({steps(w, view)[n] for w in workers}) == 1 for n in last)


def test_a_worker_dies_during_a_round_of_several_buckets(processes: WorkerProcesses, tmp_path: Path) -> None:
    """Only some workers may have applied a bucket's result. All must get it, or their anchors would stay different."""
    run = Run(processes, tmp_path, "updates")
    first, second = run.start("a", "b")
    [third] = run.start("c", fault="dies amid a round", at=7)
    run.views.form("a", "b", "c")
    run.until(lambda: third.status is not None)
    run.views.form("a", "b")
    run.until(lambda: all(len(steps(w, 2)) > 16 for w in (first, second)))
    run.end(first, second)
    assert survivors_agree([first, second], 2, 4)


def test_a_worker_without_the_result_of_a_round_gets_it(processes: WorkerProcesses, tmp_path: Path) -> None:
    """The others have applied the result. Without it, this worker's anchor would differ from theirs for ever."""
    run = Run(processes, tmp_path, "updates")
    first, second = run.start("a", "b")
    [third] = run.start("c", fault="leaves a round", at=7)
    run.views.form("a", "b", "c")
    run.until(lambda: max(steps(first, 1), default=0) > 8)
    run.views.form("c", "a", "b")
    workers = [first, second, third]
    run.until(lambda: all(len(steps(w, 2)) > 16 for w in workers))
    run.end(*workers)
    assert survivors_agree(workers, 2, 4)


def test_the_donor_of_state_dies(processes: WorkerProcesses, tmp_path: Path) -> None:
    run = Run(processes, tmp_path, "all", keep_gradients=True)
    [first] = run.start("a", fault="dies as donor")
    [second] = run.start("b")
    run.views.form("a", "b")
    run.until(lambda: len(steps(second, 1)) > 5)
    [third] = run.start("c")
    run.views.form("a", "b", "c")
    run.until(lambda: first.status is not None)
    run.views.form("b", "c")
    run.until(lambda: all(len(steps(w, 3)) > 5 for w in (second, third)))
    run.end(second, third)
    assert survivors_agree([second, third], 3, 1)
    assert third.event("attached")["iteration"] > 4
    assert second.events("view")[-1]["gradients"] == 0  # an aborted reduction could still write to them


def test_the_others_train_while_a_worker_receives_the_state(processes: WorkerProcesses, tmp_path: Path) -> None:
    run = Run(processes, tmp_path, "rarely", slow=1)
    first, second = run.start("a", "b")
    run.views.form("a", "b")
    run.until(lambda: len(steps(second, 1)) > 5)
    [third] = run.start("c")
    run.views.form("a", "b", "c")
    workers = [first, second, third]
    run.until(lambda: all(max(steps(w, 2), default=0) > 220 for w in workers))
    run.end(*workers)
    attached = third.event("attached")
    meanwhile = [s for s in second.events("step") if s["view"] == 2 and s["time"] < attached["time"]]
    assert len(meanwhile) > 10
    assert attached["iteration"] >= meanwhile[-1]["iteration"] - 5
    for iteration in (100, 200):  # all workers average in the same iterations
        assert len({steps(w, 2)[iteration] for w in workers}) == 1


def test_all_evaluate_together_and_reach_the_end(processes: WorkerProcesses, tmp_path: Path) -> None:
    """The workers accumulate gradients, and the members change during the run."""
    run = Run(processes, tmp_path, "none", steps=60, every=10, accumulate=True)
    first, second, third = run.start("a", "b", "c")
    run.views.form("a", "b", "c")
    run.until(lambda: len(steps(third, 1)) > 12)
    run.kill(third)
    run.views.form("a", "b")
    [again] = run.start("d")
    run.until(lambda: len(steps(second, 2)) > 12)
    run.views.form("a", "b", "d")
    workers = [first, second, again]
    processes.wait(workers, 30)
    assert [w.status for w in workers] == [0, 0, 0], [w.stderr for w in workers]
    assert len({w.event("detached")["weights"] for w in workers}) == 1
    evaluated = [{e["iteration"]: e["weights"] for e in w.events("consensus")} for w in workers]
    assert len(evaluated[0]) == 6 and evaluated[0] == evaluated[1]
    assert evaluated[2].items() <= evaluated[0].items() and evaluated[2]


def test_a_process_that_differs_from_the_run_is_refused(processes: WorkerProcesses, tmp_path: Path) -> None:
    """The others go on, and never wait for it."""
    run = Run(processes, tmp_path, "none")
    first, second = run.start("a", "b")
    run.views.form("a", "b")
    run.until(lambda: steps(second, 1))
    [other] = run.start("c", spec="late")
    run.until(lambda: other.status is not None)
    assert other.event("error")["code"] == "RX0601" and "this worker differs in plan" in other.event("error")["text"]
    run.end(first, second)


def test_a_spec_that_does_not_suit_each_number_of_workers_is_refused(
    processes: WorkerProcesses, tmp_path: Path
) -> None:
    run = Run(processes, tmp_path, "hypercube")
    [worker] = run.start("a")
    run.until(lambda: worker.status is not None)
    text = worker.event("error")["text"]
    assert "a run with min_workers = 1 may come to 3 workers" in text and "any number of workers" in text


def test_a_newcomers_scheduler_is_in_step_after_a_delayed_round(processes: WorkerProcesses, tmp_path: Path) -> None:
    run = Run(processes, tmp_path, "late updates", slow=0.1)
    [first] = run.start("a")
    run.views.form("a")
    run.until(lambda: steps(first, 1))
    [second] = run.start("b")
    run.views.form("a", "b")
    run.until(lambda: len(steps(second, 2)) > 6)
    run.end(first, second)
    assert second.event("scheduler")["ahead"] == 0
