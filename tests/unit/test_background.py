"""A call in a background process: its result, its errors and its end."""

from __future__ import annotations

import os
import sys
import threading

import msgspec
import pytest

from relaxc.background import BackgroundCall
from relaxc.errors import BuildError
from tests.support.waiting import until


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
