"""A call in a background process: its result, its errors and its end."""

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from waiting import HANG, until

from relaxc.base.background import PROGRAM, BackgroundCall, SpareCores
from relaxc.errors import BuildError


class Task(msgspec.Struct):
    name: str


def perform(task: Task) -> Task:
    print("noise", end="", flush=True)
    match task.name:
        case "refuse":
            raise BuildError("RX0501", "no compiler", "install one")
        case "crash":
            raise KeyError("bug")
        case "hang":
            threading.Event().wait()
    return Task(f"{task.name} is done")


def start(name: str) -> BackgroundCall[Task]:
    return BackgroundCall(f"{__name__}:perform", Task(name), Task)


def test_the_result_arrives_and_nothing_is_printed(capfd: pytest.CaptureFixture[str]) -> None:
    call = start("work")
    assert until(lambda: call.error or call.result) == Task("work is done")
    assert tuple(capfd.readouterr()) == ("", "")


@pytest.mark.parametrize(("name", "error"), [("refuse", "no compiler (RX0501): install one"), ("crash", "KeyError")])
def test_a_failure_has_a_reason(name: str, error: str) -> None:
    call = start(name)
    assert error in until(lambda: call.error) and call.result is None


def test_a_process_that_cannot_start_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/missing/python")
    assert "No such file" in start("work").error


def test_the_process_ends_with_the_object() -> None:
    call = start("hang")
    process = call._process.pid
    assert call.result is None and not call.error
    del call
    with pytest.raises(ProcessLookupError):
        os.kill(process, 0)


@pytest.mark.parametrize("is_idle", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_priority_is_idle_on_request(is_idle: bool) -> None:
    call = BackgroundCall(f"{__name__}:perform", Task("hang"), Task, is_idle)
    assert os.sched_getscheduler(call._process.pid) == (os.SCHED_IDLE if is_idle else os.sched_getscheduler(0))
    until(lambda: os.getpgid(call._process.pid) == call._process.pid)
    assert (os.getsid(call._process.pid) != os.getsid(0)) == is_idle


def test_only_the_idle_time_of_usable_cores_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def set_times(now: float, usable: int, other: int) -> None:
        monkeypatch.setattr("relaxc.base.background.time", SimpleNamespace(monotonic=lambda: now))
        (tmp_path / "stat").write_text(f"cpu  0 0 0 {usable + other}\ncpu0 0 0 0 {other}\ncpu1 0 0 0 {usable}\n")

    monkeypatch.setattr("relaxc.base.background.CORE_TIMES", tmp_path / "stat")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {1})
    set_times(0.0, 0, 0)
    cores = SpareCores()
    set_times(1.0, 90, 0)
    assert cores.are_enough()
    set_times(2.0, 120, 100)
    assert not cores.are_enough()


def test_the_process_kills_itself_if_its_parent_is_gone() -> None:
    command = [sys.executable, "-c", PROGRAM.format(function="relaxc.autotune.builds:build", parent=-1)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0) as process:
        assert process.wait(HANG) == -signal.SIGKILL
