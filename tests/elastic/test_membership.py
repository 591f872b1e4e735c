"""Workers fail and join while the others train on, in an ordinary loop."""

import member_runs
import pytest
from worker_processes import Worker, WorkerProcesses


class Run(member_runs.Run):
    behaviour = "elastic"


@pytest.fixture
def run(processes: WorkerProcesses) -> Run:
    return Run(processes)


def steps(worker: Worker, view: int) -> dict[int, str]:
    """Return the weights after each iteration of a view, by iteration."""
    return {s["iteration"]: s["weights"] for s in worker.events("step") if s["view"] == view}


def start_of(worker: Worker, view: int) -> str:
    """The weights with which a view begins."""
    return str(next(v["weights"] for v in worker.events("view") if v["number"] == view))


ASYNCHRONOUS = ["swarm", "swarm_8bit", "pairs", "ring weights", "adpsgd", "average"]
PERIODS = {"exact": 1, "coded": 1, "late": 1, "momentum": 1, "factors": 1, "updates": 4, "choco": 0, "mix": 0}
"""By spec, after how many iterations the weights are the same on all workers. 0: they always differ."""


@pytest.mark.parametrize(
    "spec",
    [spec if spec == "exact" else pytest.param(spec, marks=pytest.mark.slow) for spec in [*PERIODS, *ASYNCHRONOUS]],
)
def test_a_run_goes_on_without_a_killed_worker_and_takes_it_back(run: Run, spec: str) -> None:
    run.job["spec"] = spec
    first, second, third = run.start(), run.start(), run.start()
    run.until_members(first, second, third)
    third.kill()
    without = run.until_members(first, second, steps=13)
    again = run.start()
    with_again = run.until_members(first, second, again, steps=13)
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


@pytest.mark.slow
def test_a_worker_dies_during_a_round_of_several_buckets(run: Run) -> None:
    """Only some workers may have applied a bucket's result. All must get it, or their anchors would stay different."""
    run.job["spec"] = "updates"
    first, second = run.start(), run.start()
    run.until_members(first, second)
    third = run.start(fault="dies amid a round")
    run.until(lambda: third.status is not None)
    view = run.until_members(first, second, steps=17)
    assert survivors_agree([first, second], view, 4)


@pytest.mark.slow
def test_a_worker_without_the_result_of_a_round_gets_it(run: Run) -> None:
    """The others have applied the result. Without it, this worker's anchor would differ from theirs for ever."""
    run.job |= {"spec": "updates", "min_workers": 1}
    first = run.start(fault="leaves a round")  # as rank 0 it would be the donor in a tie
    run.until_members(first)
    workers = [first, run.start(), run.start()]
    iteration = run.processes.wait_for(first, "round")["iteration"]
    run.until(lambda: all(any(s["iteration"] >= iteration for s in w.events("step")) for w in workers[1:]))
    first.tell("go")
    view = run.until_members(*workers, steps=17)
    assert survivors_agree(workers, view, 4)
    assert "rank 0 has received the state" in workers[0].stderr


@pytest.mark.slow
def test_the_donor_of_state_dies(run: Run) -> None:
    run.job |= {"spec": "coded", "keep_gradients": True}
    workers = [run.start(fault="dies as donor") for _ in range(2)]
    run.until_members(*workers, steps=6)
    third = run.start()
    run.until(lambda: any(worker.status for worker in workers))
    [second] = [worker for worker in workers if not worker.status]
    view = run.until_members(third, second, steps=6)
    assert survivors_agree([second, third], view, 1)
    assert third.event("attached")["iteration"] > 4
    assert second.events("view")[-1]["gradients"] == 0  # an aborted reduction could still write to them


@pytest.mark.slow
def test_the_others_train_while_a_worker_receives_the_state(run: Run) -> None:
    run.job |= {"spec": "rarely", "holds_state": True, "awaits": 3}
    members = [run.start(), run.start()]
    run.until(lambda: all(worker.events("paused") for worker in members))
    third = run.start()
    run.until(lambda: all(member_runs.last_step(worker)["iteration"] >= 20 for worker in members))
    assert not third.events("attached")
    for worker in members:
        worker.tell("send")
    workers = [*members, third]
    view = run.until_members(*workers)
    run.until(lambda: all(max(steps(w, view)) > 200 for w in workers))
    assert third.event("attached")["iteration"] >= 19
    for iteration in (100, 200):  # all workers average in the same iterations
        assert len({steps(w, view)[iteration] for w in workers}) == 1


@pytest.mark.slow
def test_all_evaluate_together_and_reach_the_end(run: Run) -> None:
    """The workers accumulate gradients, and the members change during the run."""
    run.job |= {"spec": "exact", "steps": 90, "every": 10, "accumulate": True, "min_workers": 3}
    first, second, third = run.start(), run.start(), run.start(dies_at=15)
    run.processes.wait([third])
    workers = [first, second, run.start()]
    run.processes.wait(workers)
    assert [w.status for w in workers] == [0, 0, 0], [w.stderr for w in workers]
    assert len({w.event("detached")["weights"] for w in workers}) == 1
    evaluated = [{e["iteration"]: e["weights"] for e in w.events("consensus")} for w in workers]
    assert len(evaluated[0]) == 9 and evaluated[0] == evaluated[1]
    assert evaluated[2].items() <= evaluated[0].items() and evaluated[2]


@pytest.mark.slow
def test_a_spec_that_does_not_suit_each_number_of_workers_is_refused(run: Run) -> None:
    worker = run.start(spec="hypercube", min_workers=1, may_end=True)
    run.until(lambda: worker.status is not None)
    text = worker.event("error")["text"]
    assert "a run with min_workers = 1 may come to 3 workers" in text and "any number of workers" in text


@pytest.mark.slow
def test_a_newcomers_scheduler_is_in_step_after_a_delayed_round(run: Run) -> None:
    run.job |= {"spec": "late updates", "holds_state": True, "awaits": 2, "min_workers": 1}
    first = run.start()
    run.processes.wait_for(first, "paused")
    second = run.start()
    run.until(lambda: member_runs.last_step(first)["iteration"] >= 6)  # it has started the round
    first.tell("send")
    run.until_members(first, second, steps=7)
    assert second.event("scheduler")["ahead"] == 0
