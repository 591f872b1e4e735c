"""A member of a real membership is killed or stopped at each place where the others wait for it.

The timeout of the workers is longer than that of the tests, so a wait that only ends with the timeout fails its test.
"""

import os
import re
from contextlib import nullcontext
from pathlib import Path
from signal import SIGCONT, SIGINT, SIGKILL, SIGSTOP

import numpy as np
import pytest
from families import FAMILIES
from member_runs import HEARTBEAT_TIMEOUT, Run, logs
from worker_processes import NEVER


@pytest.mark.parametrize("signal", [SIGSTOP, SIGKILL])
@pytest.mark.parametrize("place", ["agreeing", "connecting", "state_transfer"])
@pytest.mark.slow
def test_a_member_fails_while_another_one_joins(run: Run, place: str, signal: int) -> None:
    healthy, faulty = run.begin("coded", place=place, signal=signal)
    newcomer = run.start()
    run.until(lambda: faulty.events("fault"))
    with run.impatient(*healthy) if signal == SIGSTOP else nullcontext():
        run.until_members(*healthy, newcomer)
    assert run.ends_with_equal_weights(*healthy, newcomer)
    attached = newcomer.event("attached")
    assert attached["of_membership"] == attached["iteration"] > 0  # ElasticBatchSampler begins there


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.slow
def test_a_donor_can_exit_while_it_sends_to_a_stopped_newcomer(run: Run, family: str) -> None:
    patches = {"relaxc.elastic.membership.EXIT_TIMEOUT": NEVER}
    run.job |= {"spec": FAMILIES[family], "buffer_elements": 1 << 22, "shuts_down": True, "patches": patches}
    healthy = [run.start(), run.start()]
    run.until_members(*healthy)
    newcomer = run.start(stops_in_large_message=True)
    run.until(lambda: newcomer.events("fault"))
    [donor] = [
        worker for worker in healthy if re.search(r"sending the state of the run to rank (\d, )?2", worker.stderr)
    ]
    run.limit(
        *healthy, heartbeat_timeout=HEARTBEAT_TIMEOUT
    )  # A donor in a Gloo call sees the signal only when the newcomer is excluded.
    os.kill(donor.pid, SIGINT)
    run.processes.wait([donor])
    assert not donor.aborted(), donor.stderr


@pytest.mark.parametrize(("place", "spec"), [("step", "exact"), ("every", "updates"), ("consensus", "updates")])
@pytest.mark.slow
def test_a_stopped_member_is_excluded_and_comes_back(run: Run, place: str, spec: str) -> None:
    healthy, stopped = run.begin(spec, every=5, place=place, signal=SIGSTOP, when=(5, 0))
    with run.impatient(*healthy):
        run.until_members(*healthy)
    os.kill(stopped.pid, SIGCONT)
    run.until_members(*healthy, stopped)
    assert run.ends_with_equal_weights(*healthy, stopped)
    for log in (logs(*healthy), stopped.stderr):  # on rank 0, and on the worker itself
        assert (
            len(re.findall(rf"relaxc: rank \d on \S+/2 is lost: it has not answered for {HEARTBEAT_TIMEOUT} s", log))
            == 1
        )
        assert re.search(r"relaxc: rank 2 on \S+/2 has joined; the run has 3 workers", log)
    assert any("relaxc: sending the state of the run to rank 2: " in worker.stderr for worker in healthy)
    assert "relaxc: rank 2 has received the state of rank " in stopped.stderr


@pytest.mark.slow
def test_a_member_that_holds_the_gil_for_longer_than_silent_is_not_lost(run: Run) -> None:
    healthy, busy = run.begin("exact", place="step", waits=True, holds_gil=HEARTBEAT_TIMEOUT + 2)
    with run.impatient(*healthy):
        busy.tell("go")
        run.until(lambda: busy.events("held"))
    assert run.ends_with_equal_weights(*healthy, busy)
    assert not any("is lost" in worker.stderr for worker in run.workers)


@pytest.mark.slow
@pytest.mark.parametrize("signal", [SIGKILL, SIGSTOP])
def test_a_run_whose_workers_were_all_lost_waits_for_a_checkpoint(run: Run, signal: int, tmp_path: Path) -> None:
    """The workers are lost right after the first iteration. Stopped workers are silent, as preempted hosts are."""
    run.job |= {"spec": "exact", "min_workers": 1}
    run.arm()
    first = run.start(saves=str(tmp_path / "checkpoints"), place="step", when=(2, 1), signal=signal)
    run.until(lambda: first.events("fault"))
    waiting = run.start()
    with run.impatient(waiting):  # no healthy worker exists that it could exclude
        run.until(lambda: "no worker has its weights any more; waiting" in waiting.stderr)
    assert not waiting.events("step")
    resumed = run.start(resumes=str(tmp_path / "checkpoints"))
    run.until_members(waiting, resumed)
    assert waiting.event("step")["iteration"] == 2
    assert run.ends_with_equal_weights(waiting, resumed)


@pytest.mark.slow
def test_a_worker_with_a_checkpoint_of_another_run_fails_alone(run: Run, tmp_path: Path) -> None:
    run.job |= {"spec": "exact", "min_workers": 1}
    run.arm()
    earlier = run.start(saves=str(tmp_path / "checkpoints"), place="step", when=(2, 1), signal=SIGKILL)
    run.until(lambda: earlier.events("fault"))
    run.start_store()
    run.until_members(live := run.start())
    foreign = run.start(resumes=str(tmp_path / "checkpoints"), may_end=True)
    run.until(lambda: foreign.status is not None and "has step 1 of another run" in live.stderr)
    assert not foreign.events("attached")
    run.until_members(live)
    run.end(live)


@pytest.mark.slow
def test_two_resumed_runs_that_meet_in_a_restarted_store_are_not_merged(run: Run, tmp_path: Path) -> None:
    run.job |= {"spec": "exact", "min_workers": 1}
    folders, workers = [str(tmp_path / name) for name in ("first", "second")], []
    run.arm()
    for folder in folders:
        server = run.start_store()
        run.processes.wait_for(run.start(saves=folder, place="step", when=(2, 1), signal=SIGKILL), "fault")
    for folder in folders:
        server.kill()
        server = run.start_store(server.job["port"])
        workers.append(run.start(resumes=folder, may_end=True))
        run.until_members(workers[-1])
        os.kill(workers[-1].pid, SIGSTOP)
    for worker in workers:
        os.kill(worker.pid, SIGCONT)
    run.until(lambda: any(worker.status is not None for worker in workers))
    [refused] = [worker for worker in workers if worker.status is not None]
    assert refused.event("error")["code"] == "RX0654"
    workers.remove(refused)
    run.until_members(*workers)
    run.end(*workers)


@pytest.mark.slow
def test_consensus_warns_if_a_member_dies_in_it(run: Run) -> None:
    healthy, faulty = run.begin("updates", every=5, place="consensus", signal=SIGKILL, waits=True)
    due = {"event": "consensus", "iteration": run.processes.wait_for(faulty, "fault")["iteration"]}
    run.until(lambda: all(due in worker.events("consensus") for worker in healthy))
    faulty.tell("go")
    run.until_members(*healthy)
    run.end(*healthy)
    assert all("consensus() could not average" in worker.stderr for worker in healthy)


@pytest.mark.parametrize("spec", ["late", "swarm"])
@pytest.mark.slow
def test_the_others_go_on_if_a_member_dies_in_consensus(run: Run, spec: str) -> None:
    """Equal weights need no average, and asynchronous workers may average without the dead one before the view ends."""
    healthy, _ = run.begin(spec, every=5, place="consensus", signal=SIGKILL)
    run.until_members(*healthy)
    run.end(*healthy)


@pytest.mark.slow
def test_a_member_dies_while_clipped_gradients_are_averaged(run: Run) -> None:
    healthy, _ = run.begin("mixed", place="clipping", signal=SIGKILL)
    run.until_members(*healthy)
    assert run.ends_with_equal_weights(*healthy)


@pytest.mark.slow
def test_delayed_updates_keep_a_common_start_if_a_round_is_lost(run: Run) -> None:
    """The round has set `start` to each worker's own weights. The change of members sets it back to the anchor."""
    healthy, _ = run.begin("late updates", place="step", signal=SIGKILL, when=(6, 5))
    run.until_members(*healthy)
    first, second = run.end(*healthy, rest=3)
    assert first["states"]
    np.testing.assert_allclose(first["states"], second["states"], atol=1e-5)


@pytest.mark.slow
def test_staggered_updates_keep_their_common_weights_if_a_round_is_lost(run: Run) -> None:
    """Half of the parameters have a round in flight at any time."""
    healthy, _ = run.begin("staggered updates", place="step", signal=SIGKILL, when=(6, 5))
    run.until_members(*healthy)
    first, second = run.end(*healthy)
    assert first["states"] and first["states"] == second["states"]


@pytest.mark.parametrize("spec", ["late", "swarm"])
@pytest.mark.slow
def test_the_others_finish_if_a_member_dies_at_the_end(run: Run, spec: str) -> None:
    healthy, _ = run.begin(spec, place="detach", signal=SIGKILL)
    run.end(*healthy)


@pytest.mark.slow
def test_a_member_that_leaves_the_view_in_its_last_iteration_finishes(run: Run) -> None:
    healthy, late = run.begin("updates", leaves_last=True)
    run.end(*healthy, late, rest=2)


@pytest.mark.slow
def test_a_member_that_wakes_up_after_the_end_does_not_wait(run: Run) -> None:
    healthy, stopped = run.begin("exact", place="step", signal=SIGSTOP)
    with run.impatient(*healthy):
        run.until_members(*healthy)
    run.end(*healthy)
    os.kill(stopped.pid, SIGCONT)
    run.processes.wait([stopped])
    assert "the run has finished without this worker" in stopped.event("error")["text"]
