"""Workers fail and join while the others train on, in an ordinary loop."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from cases import one_in
from worker_processes import Worker, WorkerProcesses, scaled_timeout

from relaxc.runtime.membership.store import serve


class Run:
    def __init__(self, processes: WorkerProcesses, folder: Path) -> None:
        self.processes, self._store, self._until = processes, serve(0), folder / "end"
        self.workers: list[Worker] = []
        address = f"127.0.0.1:{self._store.port}"
        self.job: dict[str, object] = {"address": address, "until": str(self._until), "brisk": True, "min_workers": 2}

    def start(self, count: int = 1, **job: object) -> list[Worker]:
        ranks = {number: {"name": str(len(self.workers) + number)} for number in range(count)}
        started = self.processes.start("elastic", count, ranks=ranks, **(self.job | job))
        self.workers += started
        return started

    def kill(self, worker: Worker) -> None:
        assert worker.pid is not None
        os.kill(worker.pid, signal.SIGKILL)

    def until(self, true: Callable[[], object]) -> None:
        end = time.monotonic() + scaled_timeout(30)
        while not true():
            assert time.monotonic() < end, "\n".join(f"{w.events('step')[-1:]} {w.stderr}" for w in self.workers)
            self.processes.look(0.05)

    def until_members(self, *workers: Worker, count: int = 6, after: int = 0) -> int:
        """Wait until these workers have made `count` steps together in a view after `after`, and return the view."""

        def view() -> int:
            last = workers[0].events("step")[-1:]
            number = last[0]["view"] if last and last[0]["workers"] == len(workers) else 0
            return number if number > after and all(len(steps(w, number)) >= count for w in workers) else 0

        self.until(view)
        return view()

    def end(self, *workers: Worker) -> None:
        self._until.touch()
        self.processes.wait(list(workers), 30)
        assert [w.status for w in workers] == [0] * len(workers), [w.stderr for w in workers]


@pytest.fixture
def run(processes: WorkerProcesses, tmp_path: Path) -> Iterator[Run]:
    started = Run(processes, tmp_path)
    yield started
    processes.kill(started.workers)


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
def test_a_run_goes_on_without_a_killed_worker_and_takes_it_back(run: Run, spec: str) -> None:
    run.job["spec"] = spec
    first, second, third = run.start(3)
    before = run.until_members(first, second, third)
    run.kill(third)
    without = run.until_members(first, second, count=13, after=before)
    [again] = run.start()
    with_again = run.until_members(first, second, again, count=13, after=without)
    run.end(first, second, again)
    assert again.event("attached")["iteration"] > 12
    for view, workers in ((without, [first, second]), (with_again, [first, second, again])):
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


def test_a_worker_dies_during_a_round_of_several_buckets(run: Run) -> None:
    """Only some workers may have applied a bucket's result. All must get it, or their anchors would stay different."""
    run.job["spec"] = "updates"
    first, second = run.start(2)
    before = run.until_members(first, second)
    [third] = run.start(fault="dies amid a round")
    run.until(lambda: third.status is not None)
    view = run.until_members(first, second, count=17, after=before)
    run.end(first, second)
    assert survivors_agree([first, second], view, 4)


def test_a_worker_without_the_result_of_a_round_gets_it(run: Run) -> None:
    """The others have applied the result. Without it, this worker's anchor would differ from theirs for ever."""
    run.job |= {"spec": "updates", "min_workers": 1}
    workers = run.start(fault="leaves a round")  # as rank 0 it would be the donor in a tie
    run.until_members(*workers)
    workers += run.start(2)
    view = run.until_members(*workers, count=17)
    run.end(*workers)
    assert survivors_agree(workers, view, 4)
    assert "rank 0 has received the state" in workers[0].stderr


def test_the_donor_of_state_dies(run: Run) -> None:
    run.job |= {"spec": "all", "keep_gradients": True}
    workers = run.start(2, fault="dies as donor")
    run.until_members(*workers)
    [third] = run.start()
    run.until(lambda: any(worker.status for worker in workers))
    [second] = [worker for worker in workers if not worker.status]
    view = run.until_members(third, second)
    run.end(second, third)
    assert survivors_agree([second, third], view, 1)
    assert third.event("attached")["iteration"] > 4
    assert second.events("view")[-1]["gradients"] == 0  # an aborted reduction could still write to them


def test_the_others_train_while_a_worker_receives_the_state(run: Run) -> None:
    run.job |= {"spec": "rarely", "slow": 1, "slow_below": 3}
    first, second = run.start(2)
    run.until_members(first, second, count=2)
    [third] = run.start()
    workers = [first, second, third]
    view = run.until_members(*workers)
    run.until(lambda: all(max(steps(w, view)) > 200 for w in workers))
    run.end(*workers)
    attached = third.event("attached")
    meanwhile = [s for s in second.events("step") if s["view"] == view and s["time"] < attached["time"]]
    assert len(meanwhile) > 10
    assert attached["iteration"] >= meanwhile[-1]["iteration"] - 5
    for iteration in (100, 200):  # all workers average in the same iterations
        assert len({steps(w, view)[iteration] for w in workers}) == 1


def test_all_evaluate_together_and_reach_the_end(run: Run) -> None:
    """The workers accumulate gradients, and the members change during the run."""
    run.job |= {"spec": "none", "steps": 90, "every": 10, "accumulate": True, "min_workers": 3}
    first, second, third = run.start(3)
    run.until_members(first, second, third, count=12)
    run.kill(third)
    workers = [first, second, *run.start()]
    run.processes.wait(workers, 30)
    assert [w.status for w in workers] == [0, 0, 0], [w.stderr for w in workers]
    assert len({w.event("detached")["weights"] for w in workers}) == 1
    evaluated = [{e["iteration"]: e["weights"] for e in w.events("consensus")} for w in workers]
    assert len(evaluated[0]) == 9 and evaluated[0] == evaluated[1]
    assert evaluated[2].items() <= evaluated[0].items() and evaluated[2]


def test_a_spec_that_does_not_suit_each_number_of_workers_is_refused(run: Run) -> None:
    [worker] = run.start(spec="hypercube", min_workers=1)
    run.until(lambda: worker.status is not None)
    text = worker.event("error")["text"]
    assert "a run with min_workers = 1 may come to 3 workers" in text and "any number of workers" in text


def test_a_newcomers_scheduler_is_in_step_after_a_delayed_round(run: Run) -> None:
    run.job |= {"spec": "late updates", "slow": 0.1, "min_workers": 1}
    [first] = run.start()
    run.until_members(first, count=1)
    [second] = run.start()
    run.until_members(first, second, count=7)
    run.end(first, second)
    assert second.event("scheduler")["ahead"] == 0
