"""The store of an elastic run is killed, frozen or damaged, and the run goes on."""

import os
from signal import SIGCONT, SIGSTOP

import pytest
from member_runs import Run, last_step, logs
from worker_processes import NEVER, Worker

pytestmark = pytest.mark.slow


def until_more_steps(run: Run, workers: list[Worker], count: int = 24) -> None:
    before = [last_step(worker)["iteration"] for worker in workers]
    run.until(lambda: all(last_step(w)["iteration"] >= n + count for w, n in zip(workers, before, strict=True)))


@pytest.mark.parametrize("spec", ["exact", "swarm", "updates", "ring weights"])
def test_training_goes_on_without_the_store_and_an_empty_store_gets_the_run_back(run: Run, spec: str) -> None:
    server = run.start_store()
    healthy, third = run.begin(spec)
    server.kill()
    until_more_steps(run, run.workers)
    third.kill()  # this change of the members has to wait for the store
    iteration = min(last_step(worker)["iteration"] for worker in healthy)
    newcomer = run.start(patches={"relaxc.elastic.agreement.RETURN_TIME": NEVER})
    run.start_store(server.job["port"])
    run.until_members(*healthy, newcomer)
    assert newcomer.event("attached")["iteration"] >= iteration - 1
    assert run.ends_with_equal_weights(*healthy, newcomer) or spec in {"swarm", "ring weights"}
    assert all("the store is lost" in w.stderr and "the store is back" in w.stderr for w in healthy)


@pytest.mark.parametrize("spec", ["swarm", "exact"])
def test_training_goes_on_while_the_store_is_frozen(run: Run, spec: str) -> None:
    server = run.start_store()
    run.begin(spec)
    os.kill(server.pid, SIGSTOP)
    run.limit(*run.workers, store_call=1)
    run.until(lambda: all("the store is lost (no answer within 1 s)" in worker.stderr for worker in run.workers))
    run.limit(*run.workers)
    until_more_steps(run, run.workers)
    os.kill(server.pid, SIGCONT)
    run.start()
    run.until_members(*run.workers)
    run.end(*run.workers)


def test_a_second_run_in_an_empty_store_gives_way_when_the_members_return(run: Run) -> None:
    run.job |= {"spec": "exact", "min_workers": 1}
    server = run.start_store()
    member = run.start()
    run.until(lambda: member.events("step") and last_step(member)["iteration"] > 30)
    os.kill(member.pid, SIGSTOP)
    server.kill()
    run.start_store(server.job["port"])
    newcomer = run.start(pauses_at=3)
    run.until(lambda: len(newcomer.events("step")) == 3)
    os.kill(member.pid, SIGCONT)
    run.until_members(member, newcomer)
    assert last_step(newcomer)["iteration"] > 30 and "the store has an older run again" in newcomer.stderr


def test_a_change_of_the_members_ends_with_an_error_if_the_store_stays_away(run: Run) -> None:
    run.job |= {"spec": "exact", "min_workers": 1}
    server = run.start_store()
    first, second = run.start(may_end=True), run.start()
    run.until_members(first, second)
    server.kill()
    second.kill()
    run.limit(first, timeout=2)
    run.until(lambda: first.status)
    assert "RX0604: the store of the membership has not answered for 2 s" in first.event("error")["text"]


def test_bad_values_in_the_store_end_nobody(run: Run) -> None:
    healthy, third = run.begin("exact")
    view = last_step(third)["view"]
    for line in ('{"type":"Unknown"}\n', '{"type":"Lost","member":"x","by":"y","reason":""}\n', '{"type":"Lo'):
        run.store.append(f"relaxc//log/{view}", line)
    for key in run.store.list_keys():
        if not key.startswith("relaxc//log/"):
            run.store.set(key, "{")
    run.store.set(f"relaxc//log/{view + 1}", "\xff")
    third.kill()
    newcomer = run.start()
    run.until_members(*healthy, newcomer)
    assert run.ends_with_equal_weights(*healthy, newcomer)
    assert f"the key log/{view} of the store has a malformed line" in logs(*healthy)
