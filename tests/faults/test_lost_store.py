"""The store of a membership is killed, frozen or damaged, and the run goes on."""

from __future__ import annotations

import os
from signal import SIGCONT, SIGKILL, SIGSTOP

import pytest
from cases import one_in
from member_runs import Run, last_step, logs
from worker_processes import Worker

STORE = "relaxc.runtime.membership.store"


def until_more_steps(run: Run, workers: list[Worker], count: int = 24) -> None:
    before = [last_step(worker)["iteration"] for worker in workers]
    run.until(lambda: all(last_step(w)["iteration"] >= n + count for w, n in zip(workers, before, strict=True)))


def kill(run: Run, server: Worker) -> int:
    """Kill the process of the store, and return its port."""
    run.processes.kill([server])
    run.processes.wait([server], 15)
    return server.event("serving")["port"]


@pytest.mark.parametrize("spec", ["none", "ready", *one_in(5, ["updates", "late", "choco", "ring weights", "all"])])
def test_training_goes_on_without_the_store_and_an_empty_store_gets_the_run_back(run: Run, spec: str) -> None:
    server = run.start_store()
    healthy, third = run.begin(spec)
    port = kill(run, server)
    until_more_steps(run, run.workers)
    os.kill(third.pid, SIGKILL)  # this change of the members has to wait for the store
    newcomer, iteration = run.start(return_time=1000), last_step(healthy[0])["iteration"]
    run.start_store(port)
    run.until_members(*healthy, newcomer)
    assert newcomer.event("attached")["iteration"] >= iteration - (20 if spec in {"ready", "ring weights"} else 1)
    assert run.ends_with_equal_weights(*healthy, newcomer) or spec in {"ready", "ring weights", "choco"}
    assert all("the store is lost" in w.stderr and "the store is back" in w.stderr for w in healthy)


@pytest.mark.parametrize("spec", one_in(2, ["ready", "none"]))
def test_training_goes_on_while_the_store_is_frozen(run: Run, spec: str) -> None:
    run.job["patches"] = {f"{STORE}.CALL_TIMEOUT": 3.0}
    server = run.start_store()
    run.begin(spec)
    os.kill(server.pid, SIGSTOP)
    run.until(lambda: all("the store is lost (no answer within 3 s)" in worker.stderr for worker in run.workers))
    until_more_steps(run, run.workers)
    os.kill(server.pid, SIGCONT)
    run.start()
    run.until_members(*run.workers)
    run.end(*run.workers)


def test_a_second_run_in_an_empty_store_gives_way_when_the_members_return(run: Run) -> None:
    run.job |= {"spec": "none", "min_workers": 1}
    server = run.start_store()
    member = run.start(pause=0.001)
    run.until(lambda: member.events("step") and last_step(member)["iteration"] > 200)
    os.kill(member.pid, SIGSTOP)
    run.start_store(kill(run, server))
    newcomer = run.start(pause=0.2)
    run.until_members(newcomer)
    os.kill(member.pid, SIGCONT)
    run.until_members(member, newcomer)
    assert last_step(newcomer)["iteration"] > 200 and "the store has an older run again" in newcomer.stderr


def test_a_change_of_the_members_ends_with_an_error_if_the_store_stays_away(run: Run) -> None:
    run.job |= {"spec": "none", "min_workers": 1}
    server = run.start_store()
    first, second = run.start(may_end=True, timeout=6), run.start()
    run.until_members(first, second)
    kill(run, server)
    os.kill(second.pid, SIGKILL)
    run.until(lambda: first.status)
    assert "RX0604: the store of the membership has not answered for 6 s" in first.event("error")["text"]


def test_bad_values_in_the_store_end_nobody(run: Run) -> None:
    healthy, third = run.begin("none")
    view = last_step(third)["view"]
    for line in ('{"type":"Unknown"}\n', '{"type":"Lost","member":"x","by":"y","reason":""}\n', '{"type":"Lo'):
        run.store.append(f"relaxc//log/{view}", line)
    for key in run.store.list_keys():
        if not key.startswith("relaxc//log/"):
            run.store.set(key, "{")
    run.store.set(f"relaxc//log/{view + 1}", "\xff")
    os.kill(third.pid, SIGKILL)
    newcomer = run.start()
    run.until_members(*healthy, newcomer)
    assert run.ends_with_equal_weights(*healthy, newcomer)
    assert f"the key log/{view} of the store has a malformed line" in logs(*healthy)
