"""The failure detector: liveness sockets, their history, and the verdicts on awaited workers."""

import itertools
import os
import resource
import signal
import socket
import subprocess
import sys
from collections import Counter
from types import SimpleNamespace

import pytest
from detectors import answering_socket, silent_socket
from waiting import HANG, until

import relaxc
from relaxc.comm import failure_detector
from relaxc.comm.failure_detector import ENDED, Answer, FailureDetector, Lost, NoAnswer, Process, Tracker, WaitLog, ask
from relaxc.comm.network_interface import listen_as_gloo
from relaxc.plan.schedule.routes import PeerSchedule

PROGRAM = """
import ctypes, os, time
from relaxc.comm.failure_detector import own_socket
own_socket().start()
own_socket().record_event(7)
end, other_end = os.pipe()
if os.fork() == 0:  # like the workers of a data loader, which outlive a killed process for some seconds
    os.write(other_end, b"1")
    time.sleep(600)
os.read(end, 1)
print(*own_socket().process[:3], flush=True)
ctypes.PyDLL(None).sleep(600)  # holds the GIL
"""


@pytest.fixture
def other():
    """Start a process with a liveness socket and a child. Yield its `Popen` and its `Process`."""
    program = subprocess.Popen(
        [sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    assert program.stdout is not None
    name, host, port = program.stdout.readline().split()
    yield program, Process(name, host, int(port))
    os.killpg(program.pid, signal.SIGKILL)
    program.wait()
    program.stdout.close()


@pytest.mark.slow
def test_a_process_answers_while_it_holds_the_gil_is_silent_while_stopped_and_has_ended_when_killed(other) -> None:
    program, process = other
    tracker = Tracker()

    def verdict(heartbeat_timeout: float) -> str | None:
        tracker.ask([process], 0)
        return tracker[process].verdict(heartbeat_timeout)

    def answers_after_idling() -> bool:
        verdict(HANG)
        return tracker[process].no_answer is None and tracker[process].answer.idle > 1.5

    until(answers_after_idling)
    assert tracker[process].verdict(0.5) is None and tracker[process].answer.iteration == 7
    program.send_signal(signal.SIGSTOP)
    os.waitpid(program.pid, os.WUNTRACED)
    assert verdict(0.5) is None  # one missing answer is never enough
    assert until(lambda: verdict(0.5)) == "it has not answered for 0.5 s"
    program.send_signal(signal.SIGCONT)
    until(answers_after_idling)
    program.kill()
    program.wait()
    assert until(lambda: verdict(1000)) == ENDED


def _with_traffic(monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    """Pretend that another process of `host` exchanges data with this one."""
    total = itertools.count(step=1 << 20)
    monkeypatch.setattr(failure_detector, "bytes_by_host", lambda: Counter({host: next(total)}))


def test_the_traffic_of_its_host_does_not_excuse_a_stopped_process(monkeypatch: pytest.MonkeyPatch) -> None:
    process = silent_socket().process
    _with_traffic(monkeypatch, process.host)
    assert ask([process], 0.05) == {process: NoAnswer.ACCEPTED}


def test_a_question_whose_handshake_waits_during_a_transfer_is_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    _with_traffic(monkeypatch, "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        process = Process("name", *full.getsockname())
        assert ask([process], 0.05) == {process: NoAnswer.QUEUED}


def test_a_transfer_pauses_the_silence_and_only_an_answer_ends_it(monkeypatch: pytest.MonkeyPatch) -> None:
    process, tracker, clock = Process("name", "host", 1), Tracker(), SimpleNamespace(now=0.0)
    monkeypatch.setattr(failure_detector, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def silence_after(reply: Answer | NoAnswer) -> float:
        clock.now += 1
        monkeypatch.setattr(failure_detector, "ask", lambda _: {process: reply})
        tracker.ask([process], 0)
        return tracker[process].silence

    answer, silent, queued = Answer(1, 0.0, False), NoAnswer.SILENT, NoAnswer.QUEUED
    replies = answer, queued, queued, silent, queued, NoAnswer.ACCEPTED, answer
    assert list(map(silence_after, replies)) == [0, 0, 0, 1, 1, 2, 0]


def test_a_refusal_is_no_end_if_the_process_has_never_answered() -> None:
    """A firewall refuses too, and so does the loopback address of another host."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        process, tracker = Process("behind a firewall", *closed.getsockname()), Tracker()
        for _ in range(3):
            tracker.ask([process], 0)
    assert tracker[process].no_answer is NoAnswer.REFUSED
    assert tracker[process].verdict(1000) is None


def test_a_later_process_with_the_same_port_is_another_one() -> None:
    before = answering_socket().process._replace(name="before")
    assert ask([before], HANG) == {before: NoAnswer.REFUSED}


def test_the_socket_answers_with_its_name_and_progress_and_reads_nothing() -> None:
    own = answering_socket()
    own.record_event(12)
    with socket.create_connection((own.process.host, own.process.port)) as connection:
        assert connection.recv(1000).decode().startswith(f"{own.process.name} 12 ")
        assert connection.recv(1000) == b""
    answer = ask([own.process], HANG)[own.process]
    assert isinstance(answer, Answer) and (answer.iteration, answer.waits) == (12, False)


def test_only_an_awaited_worker_is_judged() -> None:
    """Ranks 1 and 2 can't be reached, which does no harm as long as this worker needs nothing from them."""
    processes = [answering_socket().process, silent_socket().process, silent_socket().process]
    detector = FailureDetector(processes, 0, 0.5, Tracker())
    with detector.waiting(ranks=[2]):
        verdicts = until(detector.take_verdicts)
    detector.stop()
    assert verdicts == [Lost(processes[2].name, processes[0].name, "it has not answered for 0.5 s")]
    assert detector.lost == {}  # a verdict counts when it comes back from the store


def test_detection_says_that_it_lacks_file_descriptors_and_goes_on(caplog: pytest.LogCaptureFixture) -> None:
    processes = [answering_socket().process, silent_socket().process]
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        detector = FailureDetector(processes, 0, 0.5, Tracker())
        until(lambda: "`relaxc detector` has failed, and tries again: OSError(24" in caplog.text)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    with detector.waiting():
        assert until(detector.take_verdicts)[0].member == processes[1].name
    detector.stop()


def test_a_long_wait_is_logged_again_when_it_has_doubled(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_detector, "time", SimpleNamespace(monotonic=lambda: 100))
    log = WaitLog("rank 0")
    for seconds in (1, 29, 31, 45, 63, 70, 2, 31):
        log.update("attach", 100 - seconds, lambda: "rank 3")
    assert failure_detector.LONG_WAIT == 30
    assert [message.split(" s ")[1] for message in caplog.messages] == ["in attach for rank 3"] * 3


def test_the_socket_is_bound_to_the_interface_of_gloo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with listen_as_gloo() as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


def test_in_a_ring_only_the_neighbours_of_a_worker_have_to_reach_it() -> None:
    program = relaxc.compile("relax weights { topology = ring, delay = async }").manifest.bodies[0].program
    schedules = [PeerSchedule(program.transfers[0].exchange, 6, rank, 0) for rank in range(6)]

    def asking(lost: set[int]) -> list[int]:
        return [s.rank for s in schedules if s.rank not in {2, *lost} and s.has_to_ask(2, 0, lost)]

    assert [asking(set()), asking({1}), asking({1, 3})] == [[1, 3], [3], [0, 4, 5]]


def test_a_message_names_only_the_first_of_many_ranks() -> None:
    assert failure_detector.join_truncated(list("abcd")) == "a, b, c, d"
    assert failure_detector.join_truncated(list("abcdef")) == "a, b, c, d, and 2 more"
