"""A worker that differs, hangs, sends bad objects or leaves harms only itself, and the log names it."""

import os
import re
from signal import SIGKILL, SIGTERM

import pytest
from member_runs import Run, last_step, logs
from waiting import HANG

pytestmark = pytest.mark.slow
SAYS_GOODBYE = {"relaxc.elastic.membership.EXIT_TIMEOUT": HANG}
"""With these patches, a worker that ends takes as long as it needs to write its reason to the store."""
DIFFERENCES = {
    "optimizer": "RX0601: this worker differs in optimizer: the run has Adam with groups of [6] parameters, the worker RAdam",
    "groups": "RX0601: this worker differs in optimizer: the run has Adam with groups of [6] parameters, the worker Adam",
    "connections": "RX0601: this worker differs in number of connections: the run has 1, the worker 2",
    "buckets": "RX0601: this worker differs in bucket",
    "dtype": "RX0601: this worker differs in parameter: the run has 0.weight f32[50, 50] stride [50, 1], the worker 0.weight f64",
    "memory format": "stride [50, 1], the worker 0.weight f32[50, 50] stride [1, 50]",
    "state": "RX0601: this worker differs in object of `state=`: the run has none, the worker LinearLR",
}  # fmt: skip


def test_joiners_that_differ_end_alone_and_never_stop_the_run(run: Run) -> None:
    run.job["spec"] = "exact"
    healthy = [run.start(), run.start()]
    run.until_members(*healthy)
    jobs = {text: {"differs": respect} for respect, text in DIFFERENCES.items()}
    jobs["RX0601: this worker differs in plan"] = {"spec": "updates"}
    jobs["differs in the spec's settings: the run has the default `"] = {"spec": "late"}
    jobs["RX0653: min_workers is 3 here and 2 in the run"] = {"min_workers": 3}
    for text, job in jobs.items():
        joiner = run.start(may_end=True, patches=SAYS_GOODBYE, **job)
        run.processes.wait([joiner])
        assert text in joiner.event("error")["text"]
    run.until(lambda: re.search(r"/\d can't join: it has ended with RX06", logs(*healthy)))
    assert run.ends_with_equal_weights(*healthy)
    assert {step["view"] for step in healthy[0].events("step")} == {1}


def test_a_worker_that_differs_ends_alone_even_if_it_comes_first(run: Run) -> None:
    run.job["spec"] = "exact"
    odd = run.start(may_end=True, differs="optimizer")
    run.until(lambda: run.store.check(["relaxc//log/0"]))
    first = run.start()
    run.until(lambda: "this worker can't begin a run with" in first.stderr)
    second = run.start()
    run.until_members(first, second)
    run.until(lambda: odd.status)
    assert odd.event("error")["code"] == "RX0601"


@pytest.mark.parametrize("what", ["shapes", "bytes", "large object", "large tensor"])
def test_a_malformed_or_oversized_state_ends_nobody(run: Run, what: str) -> None:
    """The newcomer refuses it, and gets the state in the next view."""
    run.job |= {"spec": "exact", "min_workers": 1}
    donor = run.start(sends=what)
    run.until_members(donor)
    run.arm()
    newcomer = run.start()
    run.until_members(donor, newcomer)
    assert last_step(newcomer)["view"] == 3
    assert run.ends_with_equal_weights(donor, newcomer)


@pytest.mark.parametrize("spec", ["exact", "swarm"])
def test_a_member_that_hangs_is_excluded_after_one_timeout_and_ends(run: Run, spec: str) -> None:
    run.job |= {"spec": spec, "min_workers": 1}
    healthy, hanging = [run.start(), run.start()], run.start(place="step", hangs=True, may_end=True)
    run.until_members(*healthy, hanging)
    run.limit(*healthy, timeout=6)
    run.arm()
    run.until_members(*healthy)
    run.limit(*healthy)
    hanging.tell("limits", {"heartbeat_timeout": 1, "timeout": 6, "store_call": HANG})
    run.until(lambda: hanging.status)
    run.end(*healthy)
    assert "/2 is lost: it hangs, without a forward pass or a step for 6 s" in logs(*healthy)
    assert hanging.status in (-SIGTERM, -SIGKILL) and "time.sleep(1000)" in hanging.stderr


@pytest.mark.parametrize("spec", ["exact", "swarm", "late", "choco", "late updates"])
def test_a_member_leaves_with_detach(run: Run, spec: str) -> None:
    """`heartbeat_timeout` and `timeout` are longer than the test, so nobody waits for either."""
    healthy, leaver = run.begin(spec, place="step", detaches=True, patches=SAYS_GOODBYE)
    run.until(lambda: leaver.status == 0)
    run.until_members(*healthy)
    run.end(*healthy)
    assert "/2 has left the run" in logs(*healthy) and "is lost" not in logs(*healthy, leaver)


@pytest.mark.parametrize("spec", ["exact", "updates", "swarm"])
def test_after_sigterm_a_member_leaves_between_two_iterations(run: Run, spec: str) -> None:
    """After a kill the others would abort an iteration.

    The product gives the others some time to read the announcement and to finish the last iteration, but does not wait
    for them. With the exact spec, the workers therefore pause at both places.
    """
    run.job["pauses_for_leave"] = spec == "exact"
    healthy, leaver = run.begin(spec, may_end=True, patches=SAYS_GOODBYE)
    aborted = [last_step(worker)["aborted"] for worker in healthy]
    os.kill(leaver.pid, SIGTERM)
    if spec == "exact":
        for event, answer in (("announced", "go"), ("last iteration", "leave")):
            for worker in run.workers:
                run.processes.wait_for(worker, event)
            for worker in run.workers:
                worker.tell(answer)
    run.until(lambda: leaver.status == -SIGTERM)
    run.until_members(*healthy)
    assert "/2 has left the run" in logs(*healthy) and "is lost" not in logs(*healthy, leaver)
    assert spec != "exact" or [last_step(worker)["aborted"] for worker in healthy] == aborted
