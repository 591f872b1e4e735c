"""The members of a real membership are replicas of two FSDP2 ranks. A replica is the list of its processes."""

import os
from pathlib import Path
from signal import SIGCONT
from typing import Any

import member_runs
import pytest
from member_runs import last_step
from ports import free_port
from worker_processes import Worker, WorkerProcesses

pytestmark = pytest.mark.slow
SPECS = ("coded", "updates", "exact", "late", "momentum", "choco")


class Run(member_runs.Run):
    behaviour = "shard"

    def start(self, faults: dict[int, str] | None = None, shards: int = 2, **job: Any) -> list[Worker]:
        ranks = {shard: {"fault": fault} for shard, fault in (faults or {}).items()}
        return self.start_processes(shards, port=free_port(), ranks=ranks, **job)

    def until_members(self, *replicas: list[Worker]) -> int:
        """Wait until these replicas, and no others, make steps together."""
        return super().until_members(*(worker for replica in replicas for worker in replica), members=len(replicas))

    def end(self, *replicas: list[Worker]) -> None:
        """End the run, and check that the shards of each replica have made the same iterations."""
        workers = [worker for replica in replicas for worker in replica]
        super().end(*workers)
        assert not any("Warning" in w.stderr.replace("Warning: consensus()", "") for w in workers)
        for first, second in replicas:
            assert history(first) == history(second)
        for shard in zip(*replicas, strict=True):
            assert len({worker.event("detached")["weights"] for worker in shard}) == 1


def history(worker: Worker) -> list[tuple[Any, ...]]:
    return [(s["view"], s["iteration"], s["aborted"], s["rate"]) for s in worker.events("step")]


def equal_steps(replicas: list[list[Worker]], key: str, count: int = 8) -> int:
    """In how many of the last `count` iterations each shard has had the same `key` in all replicas."""
    values = [list(zip(*([s[key] for s in w.events("step")[-count:]] for w in r), strict=True)) for r in replicas]
    return sum(all(value == step[0] for value in step) for step in zip(*values, strict=True))


@pytest.fixture
def run(processes: WorkerProcesses) -> Run:
    return Run(processes)


@pytest.mark.parametrize(("spec", "shard"), [(spec, 1 - n % 2) for n, spec in enumerate(SPECS)])
def test_a_replica_with_a_killed_rank_is_lost_and_comes_back(run: Run, spec: str, shard: int) -> None:
    run.job["spec"] = spec
    healthy, faulty = run.start(), run.start({shard: "is killed"}, may_end=True)
    run.until_members(healthy, faulty)
    run.arm()
    run.until(lambda: all(worker.status is not None for worker in faulty))
    run.until_members(healthy)
    again = run.start()
    run.until_members(healthy, again)
    run.end(healthy, again)
    assert again[0].event("attached")["iteration"] > 12
    assert equal_steps([healthy, again], "rate") == 8
    if spec != "choco":  # With `updates`, the weights are equal only after a round, in each fourth step.
        assert equal_steps([healthy, again], "weights") == (2 if spec == "updates" else 8)
    if spec not in ("choco", "updates"):
        assert equal_steps([healthy, again], "moments") == 8
    samples = [sample for worker in healthy + again for sample in worker.events("step")[-1]["samples"]]
    assert len(samples) == len(set(samples)) == 12


@pytest.mark.parametrize("has_closure", [False, True])
def test_all_shards_leave_out_an_iteration_whose_exchange_fails_on_one(run: Run, has_closure: bool) -> None:
    """Shard 0 completes its exchange. It brings the gradients of a layer that only the other replica uses."""
    run.job |= {"spec": "exact", "closure": has_closure}
    first, second = run.start(), run.start({1: "loses its links"}, uses_extra=False)
    run.until_members(first, second)
    before = last_step(second[0])["aborted"]
    run.arm()
    run.until(lambda: last_step(second[0])["aborted"] > before)
    run.end(first, second)
    assert equal_steps([first, second], "weights") == 8


@pytest.mark.parametrize("shard", [0, 1])
def test_a_round_that_completes_on_some_shards(run: Run, shard: int) -> None:
    """With shard 0, each shard needs another donor. With shard 1, the donors of the shards have different counters."""
    run.job["spec"] = "updates"
    first, second = run.start({shard: "loses the round"}), run.start({1: "loses the round"})
    run.until_members(first, second)
    before = last_step(second[0])["aborted"]
    run.arm()
    run.until(lambda: last_step(second[0])["aborted"] > before)
    run.end(first, second)
    assert equal_steps([first, second], "weights") == 2, "each fourth step ends a round"


def test_a_replica_with_a_stopped_rank_is_excluded_and_joins_again(run: Run) -> None:
    """No worker waits for the stopped rank, since the next round is far away. Shard 0 notices it."""
    run.job["spec"] = "rarely"
    healthy, faulty = run.start(), run.start({1: "is stopped"})
    run.until_members(healthy, faulty)
    run.arm()
    with run.impatient(faulty[0]):
        run.until_members(healthy)
    os.kill(faulty[1].pid, SIGCONT)
    run.until_members(healthy, faulty)
    run.end(healthy, faulty)


@pytest.mark.parametrize("spec", ["late", "late updates"])
def test_sharded_members_resume_from_a_checkpoint(run: Run, tmp_path: Path, spec: str) -> None:
    """A result is in flight when the checkpoint is saved."""
    run.job |= {"spec": spec, "min_workers": 2, "steps": 20, "checkpoint": str(tmp_path / "checkpoint")}
    for job in ({"run": "first", "saves_at": 7}, {"run": "second"}):
        workers = run.start(**job) + run.start(**job)
        run.until(lambda workers=workers: all(w.status is not None for w in workers))  # type: ignore[misc]
        assert not any(w.status for w in workers), [w.stderr for w in workers]
    assert [w.event("attached")["iteration"] for w in workers] == [7] * 4
    assert len({w.event("detached")["weights"] for w in workers}) == 2, "the replicas of each shard are equal"


def test_members_that_do_not_suit_the_run_end_alone(run: Run) -> None:
    run.job["spec"] = "exact"
    healthy = run.start()
    run.until_members(healthy)
    for code, job in {"RX0740": {"shards": 1}, "RX0601": {"spec": "late"}, "RX0427": {"spec": "adpsgd"}}.items():
        replica = run.start(may_end=True, **job)
        run.processes.wait(replica)
        assert {worker.event("error")["code"] for worker in replica} == {code}
    run.end(healthy)
    assert {step["view"] for step in healthy[0].events("step")} == {1}
