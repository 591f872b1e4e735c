"""The members of a real membership are replicas of two FSDP2 ranks. A replica is the list of its processes."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from signal import SIGCONT
from typing import Any

import pytest
from cases import one_in
from worker_processes import Worker, WorkerProcesses, scaled_timeout

from relaxc.runtime.membership.store import serve

PERIODS = {"all": 1, "updates": 4, "none": 1, "late": 1, "momentum": 1, "late updates": 0, "mix": 0, "choco": 0}
"""By spec, after how many iterations the weights are the same on all replicas. 0: they may always differ."""


class Run:
    def __init__(self, processes: WorkerProcesses, folder: Path) -> None:
        self._processes, self._folder, self._store = processes, folder, serve(0)
        self.workers: list[Worker] = []
        self.job: dict[str, Any] = {
            "address": f"127.0.0.1:{self._store.port}", "end": str(folder / "end"), "armed": str(folder / "armed"),
            "brisk": True, "silent": 1000, "uses_extra": True,
        }  # fmt: skip
        self.end_after(10**9)

    def end_after(self, iteration: int) -> None:
        self._write("end", iteration)

    def _write(self, name: str, iteration: int) -> None:
        (self._folder / "new").write_text(str(iteration))
        (self._folder / "new").replace(self._folder / name)

    def start(self, faults: dict[int, str] | None = None, shards: int = 2, **job: Any) -> list[Worker]:
        ranks, job = {shard: {"fault": fault} for shard, fault in (faults or {}).items()}, self.job | job
        replica = self._processes.start("shard", shards, store="tcp", ranks=ranks, name=str(len(self.workers)), **job)
        self.workers += replica
        return replica

    def until(self, true: Callable[[], object]) -> None:
        end = time.monotonic() + scaled_timeout(15)
        while not true():
            assert time.monotonic() < end, "\n".join(f"{w.events('step')[-1:]} {w.stderr}" for w in self.workers)
            self._processes.look(0.1)

    def until_members(self, *replicas: list[Worker], steps: int = 3) -> None:
        """Wait until these replicas, and no others, make steps together."""
        now = time.monotonic()

        def trains(worker: Worker) -> bool:
            return sum(s["time"] > now and s["workers"] == len(replicas) for s in worker.events("step")) >= steps

        self.until(lambda: all(trains(worker) for replica in replicas for worker in replica))

    def _soon(self) -> int:
        return int(max(s["iteration"] for w in self.workers for s in w.events("step"))) // 4 * 4 + 12

    def arm(self) -> None:
        self._write("armed", self._soon())

    def end(self, *replicas: list[Worker]) -> None:
        """End the run, and check that the shards of each replica have made the same iterations."""
        self.end_after(self._soon())
        workers = [worker for replica in replicas for worker in replica]
        self.until(lambda: all(w.status is not None for w in workers))
        assert not any(w.status for w in workers), [w.stderr for w in workers]
        assert not any("Warning" in w.stderr.replace("Warning: consensus()", "") for w in workers)
        for first, second in replicas:
            assert history(first) == history(second)
        for shard in zip(*replicas, strict=True):
            assert len({worker.event("result")["weights"] for worker in shard}) == 1


def history(worker: Worker) -> list[tuple[Any, ...]]:
    return [(s["view"], s["iteration"], s["left_out"], s["rate"]) for s in worker.events("step")]


def equal_steps(replicas: list[list[Worker]], key: str, count: int = 8) -> int:
    """In how many of the last `count` iterations each shard has had the same `key` in all replicas."""
    values = [list(zip(*([s[key] for s in w.events("step")[-count:]] for w in r), strict=True)) for r in replicas]
    return sum(all(value == step[0] for value in step) for step in zip(*values, strict=True))


@pytest.fixture
def run(processes: WorkerProcesses, tmp_path: Path) -> Iterator[Run]:
    started = Run(processes, tmp_path)
    yield started
    processes.kill(started.workers)


@pytest.mark.parametrize(("spec", "shard"), one_in(8, [(spec, 1 - n % 2) for n, spec in enumerate(PERIODS)]))
def test_a_replica_with_a_killed_rank_is_lost_and_comes_back(run: Run, spec: str, shard: int) -> None:
    run.job["spec"] = spec
    healthy, faulty = run.start(), run.start({shard: "is killed"})
    run.until_members(healthy, faulty)
    run.arm()
    run.until(lambda: all(worker.status is not None for worker in faulty))
    run.until_members(healthy)
    again = run.start()
    run.until_members(healthy, again)
    run.end(healthy, again)
    assert again[0].event("attached")["iteration"] > 12
    assert equal_steps([healthy, again], "rate") == 8
    if PERIODS[spec]:
        assert equal_steps([healthy, again], "weights") == 8 // PERIODS[spec]
    if PERIODS[spec] == 1:
        assert equal_steps([healthy, again], "moments") == 8
    samples = [sample for worker in healthy + again for sample in worker.events("step")[-1]["samples"]]
    assert len(samples) == len(set(samples)) == 12


def test_all_shards_leave_out_an_iteration_whose_exchange_fails_on_one(run: Run) -> None:
    """Shard 0 completes its exchange. It brings the gradients of a layer that only the other replica uses."""
    run.job["spec"] = "none"
    first, second = run.start(), run.start({1: "loses its links"}, uses_extra=False)
    run.until_members(first, second)
    before = second[0].events("step")[-1]["left_out"]
    run.arm()
    run.until(lambda: second[0].events("step")[-1]["left_out"] > before)
    run.end(first, second)
    assert equal_steps([first, second], "weights") == 8


@pytest.mark.parametrize("shard", one_in(2, [0, 1]))
def test_a_round_that_completes_on_some_shards(run: Run, shard: int) -> None:
    """With shard 0, each shard needs another donor. With shard 1, the donors of the shards have different counters."""
    run.job["spec"] = "updates"
    first, second = run.start({shard: "loses the round"}), run.start({1: "loses the round"})
    run.until_members(first, second)
    before = second[0].events("step")[-1]["left_out"]
    run.arm()
    run.until(lambda: second[0].events("step")[-1]["left_out"] > before)
    run.end(first, second)
    assert equal_steps([first, second], "weights") == 2


@pytest.mark.slow
def test_a_replica_with_a_stopped_rank_is_excluded_and_joins_again(run: Run) -> None:
    """No worker waits for the stopped rank, since the next round is far away. Shard 0 notices it."""
    run.job |= {"spec": "rarely", "silent": 3}
    healthy, faulty = run.start(), run.start({1: "is stopped"})
    run.until_members(healthy, faulty)
    run.arm()
    run.until_members(healthy)
    assert faulty[1].pid is not None
    os.kill(faulty[1].pid, SIGCONT)
    run.until_members(healthy, faulty)
    run.end(healthy, faulty)


@pytest.mark.slow
def test_the_shards_of_a_slow_replica_skip_the_same_iterations(run: Run) -> None:
    run.job |= {"spec": "rarely", "paced": True}
    fast, slow, faulty = run.start(), run.start(pause=1.0), run.start({0: "is killed"})
    run.until_members(fast, slow, faulty)
    run.arm()
    run.until_members(fast, slow, steps=8)
    run.end(fast, slow)
    assert slow[0].event("result")["skipped"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["late", "late updates"])
def test_a_resumed_run_has_the_bits_of_the_uninterrupted_one(run: Run, tmp_path: Path, spec: str) -> None:
    """A result is in flight when the checkpoint is saved."""
    run.job |= {"spec": spec, "min_workers": 2, "checkpoint": str(tmp_path / "checkpoint")}
    run.end_after(20)
    weights = []
    for job in ({"run": "first", "saves_at": 7}, {"run": "second"}):
        workers = run.start(**job) + run.start(**job)
        run.until(lambda workers=workers: all(w.status is not None for w in workers))  # type: ignore[misc]
        assert not any(w.status for w in workers), [w.stderr for w in workers]
        weights.append(sorted(w.events("step")[-1]["weights"] for w in workers))
    assert [w.event("attached")["iteration"] for w in workers] == [7] * 4
    assert weights[0] == weights[1]


def test_members_that_do_not_suit_the_run_end_alone(run: Run) -> None:
    run.job["spec"] = "none"
    healthy = run.start()
    run.until_members(healthy)
    refused = {"RX0740": run.start(shards=1), "RX0601": run.start(spec="late"), "RX0427": run.start(spec="adpsgd")}
    run.until(lambda: all(worker.status for replica in refused.values() for worker in replica))
    for code, replica in refused.items():
        assert {worker.event("error")["code"] for worker in replica} == {code}
    run.end(healthy)
    assert {step["view"] for step in healthy[0].events("step")} == {1}


@pytest.mark.slow
def test_a_closure_is_refused(run: Run) -> None:
    replica = run.start(spec="none", closure=True)
    run.until(lambda: all(worker.status for worker in replica))
    assert {worker.event("error")["code"] for worker in replica} == {"RX0742"}
