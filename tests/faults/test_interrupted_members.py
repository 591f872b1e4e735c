"""A member of a real membership is killed or stopped at each place where the others wait for it.

The timeout of the workers is longer than that of the tests, so a wait that only ends with the timeout fails its test.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP
from typing import Any

import numpy as np
import pytest
from cases import pairs
from worker_processes import Worker, WorkerProcesses, scaled_timeout

from relaxc.runtime.membership.store import serve


class Run:
    def __init__(self, processes: WorkerProcesses, folder: Path) -> None:
        self._processes, self._folder, self._store = processes, folder, serve(0)
        self.workers: list[Worker] = []
        self._job: dict[str, Any] = {
            "address": f"127.0.0.1:{self._store.port}", "end": str(folder / "end"), "armed": str(folder / "armed"),
             "brisk": True,
        }  # fmt: skip
        self._end_after(10**9)

    def begin(self, spec: str, every: int = 0, **fault: Any) -> tuple[list[Worker], Worker]:
        """Start two healthy workers and one with a fault, which may happen as soon as all three train."""
        self._job |= {"spec": spec, "every": every, "silent": 3 if fault.get("signal") == SIGSTOP else 1000}
        healthy, faulty = [self.start(), self.start()], self.start(**fault)
        self.until_members(*self.workers)
        (self._folder / "armed").touch()
        return healthy, faulty

    def start(self, **job: Any) -> Worker:
        self.workers += self._processes.start("member", 1, name=str(len(self.workers)), **self._job, **job)
        return self.workers[-1]

    def until(self, true: Callable[[], object]) -> None:
        end = time.monotonic() + scaled_timeout(15)
        while not true():
            in_order = time.monotonic() < end and all(w.status in (None, 0, -SIGKILL) for w in self.workers)
            assert in_order, "\n".join(f"{w.status} {w.events('step')[-1:]} {w.stderr}" for w in self.workers)
            self._processes.look(0.1)

    def has_published_progress(self) -> bool:
        """Whether the store knows of an iteration. Rank 0 writes the number there about once a second."""
        return any(key.endswith("/iteration") and int(self._store.get(key)) for key in self._store.list_keys())

    def until_members(self, *workers: Worker) -> None:
        """Wait until these workers, and no others, make steps together."""
        now = time.monotonic()

        def trains(worker: Worker) -> bool:
            return sum(s["time"] > now and s["workers"] == len(workers) for s in worker.events("step")) > 2

        self.until(lambda: all(map(trains, workers)))

    def _end_after(self, iterations: int) -> None:
        (self._folder / "new").write_text(str(iterations))
        (self._folder / "new").replace(self._folder / "end")

    def end(self, *workers: Worker, rest: int = 0) -> list[dict[str, Any]]:
        """End the run `rest` iterations after a round of each spec. Return the last event of each worker."""
        self._end_after(max(w.events("step")[-1]["iteration"] for w in workers) // 12 * 12 + 36 + rest)
        self.until(lambda: all(w.status == 0 for w in workers))
        return [w.event("detached") for w in workers]

    def ends_with_equal_weights(self, *workers: Worker) -> bool:
        first, *others = self.end(*workers)
        return all(other["weights"] == first["weights"] for other in others)


@pytest.fixture
def run(processes: WorkerProcesses, tmp_path: Path) -> Iterator[Run]:
    run = Run(processes, tmp_path)
    yield run
    processes.kill(run.workers)


@pytest.mark.parametrize(("place", "signal"), pairs(["agreeing", "connecting", "handover"], [SIGSTOP, SIGKILL]))
def test_a_member_fails_while_another_one_joins(run: Run, place: str, signal: int) -> None:
    healthy, _ = run.begin("all", place=place, signal=signal)
    newcomer = run.start()
    run.until_members(*healthy, newcomer)
    assert run.ends_with_equal_weights(*healthy, newcomer)
    attached = newcomer.event("attached")
    assert attached["of_membership"] == attached["iteration"] > 0  # ElasticBatchSampler begins there


@pytest.mark.parametrize(("place", "spec"), pairs(["step", "every", "consensus"], ["none", "updates"]))
def test_a_stopped_member_is_excluded_and_comes_back(run: Run, place: str, spec: str) -> None:
    healthy, stopped = run.begin(spec, every=5, place=place, signal=SIGSTOP, when=(5, 0))
    run.until_members(*healthy)
    os.kill(stopped.pid, SIGCONT)
    run.until_members(*healthy, stopped)
    assert run.ends_with_equal_weights(*healthy, stopped)
    for log in ("".join(worker.stderr for worker in healthy), stopped.stderr):  # on rank 0, and on the worker itself
        assert len(re.findall(r"relaxc: rank \d on \S+/2 is lost: it has not answered for 3 s", log)) == 1
        assert re.search(r"relaxc: rank 2 on \S+/2 has joined; the run has 3 workers", log)
    assert any("relaxc: sending the state of the run to rank 2: " in worker.stderr for worker in healthy)
    assert "relaxc: rank 2 has received the state of rank " in stopped.stderr


def test_a_member_that_holds_the_gil_for_longer_than_silent_is_not_lost(run: Run) -> None:
    healthy, busy = run.begin("none", place="step", signal=SIGSTOP, holds_gil=6)
    run.until(lambda: busy.events("held"))
    assert run.ends_with_equal_weights(*healthy, busy)
    assert not any("is lost" in worker.stderr for worker in run.workers)


def test_a_run_whose_workers_were_all_killed_waits_for_its_weights(run: Run, processes: WorkerProcesses) -> None:
    """The new processes have never had an answer from the old members, so a refusal alone does not convince them."""
    healthy, third = run.begin("none", signal=SIGSTOP)
    run.until(run.has_published_progress)  # until then, the run would rightly begin anew
    processes.kill([*healthy, third])
    processes.wait([*healthy, third], 15)
    new = [run.start(long_wait=1), run.start(long_wait=1)]
    run.until(lambda: all("in the change of members for a worker that has the weights" in w.stderr for w in new))


@pytest.mark.parametrize("spec", ["updates", "late", "ready"])
def test_consensus_warns_if_a_member_dies_in_it(run: Run, spec: str) -> None:
    healthy, _ = run.begin(spec, every=5, place="consensus", signal=SIGKILL)
    run.until_members(*healthy)
    run.end(*healthy)
    # Equal weights need no average, and asynchronous workers may average without the dead one before the view ends.
    if spec == "updates":
        assert all("consensus() could not average" in worker.stderr for worker in healthy)


def test_a_member_dies_while_clipped_gradients_are_averaged(run: Run) -> None:
    healthy, _ = run.begin("mixed", place="clipping", signal=SIGKILL)
    run.until_members(*healthy)
    assert run.ends_with_equal_weights(*healthy)


def test_delayed_updates_keep_a_common_start_if_a_round_is_lost(run: Run) -> None:
    """The round has set `start` to each worker's own weights, and only its result would make them equal again."""
    healthy, _ = run.begin("late updates", place="step", signal=SIGKILL, when=(6, 5))
    run.until_members(*healthy)
    first, second = run.end(*healthy, rest=3)
    assert first["states"]
    np.testing.assert_allclose(first["states"], second["states"], atol=1e-5)


@pytest.mark.parametrize("rest", [2, 3])
def test_staggered_updates_keep_a_common_start_if_a_round_is_lost(run: Run, rest: int) -> None:
    """Half of the parameters have a round in flight at any time. `rest` decides which half that is at the end."""
    healthy, _ = run.begin("staggered updates", place="step", signal=SIGKILL, when=(6, 5))
    run.until_members(*healthy)
    first, second = run.end(*healthy, rest=rest)
    assert np.isclose(first["states"], second["states"], atol=1e-6).all(axis=1).mean() == 0.5


@pytest.mark.parametrize("spec", ["late", "ready"])
def test_the_others_finish_if_a_member_dies_at_the_end(run: Run, spec: str) -> None:
    healthy, _ = run.begin(spec, place="detach", signal=SIGKILL)
    run.end(*healthy)


def test_a_member_that_leaves_the_view_in_its_last_iteration_finishes(run: Run) -> None:
    healthy, late = run.begin("updates", leaves_last=True)
    run.end(*healthy, late, rest=2)


@pytest.mark.parametrize("spec", ["ready", "average"])
def test_an_asynchronous_run_replaces_a_killed_member(run: Run, spec: str) -> None:
    healthy, _ = run.begin(spec, place="step", signal=SIGKILL)
    run.until_members(*healthy)
    newcomer = run.start()
    run.until_members(*healthy, newcomer)
    run.end(*healthy, newcomer)


def test_a_member_that_wakes_up_after_the_end_does_not_wait(run: Run, processes: WorkerProcesses) -> None:
    healthy, stopped = run.begin("none", place="step", signal=SIGSTOP)
    run.end(*healthy)
    os.kill(stopped.pid, SIGCONT)
    processes.wait([stopped], 15)
    assert "the run has finished without this worker" in stopped.event("error")["text"]
