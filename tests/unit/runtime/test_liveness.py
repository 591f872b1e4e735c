"""A worker asks whether the process of another one has ended."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys

import pytest

from relaxc.runtime.comm.liveness import Process, find_ended, own_process

PROGRAM = """
import os, time
from relaxc.runtime.comm.liveness import own_process
process, (end, other_end) = own_process(), os.pipe()
if os.fork() == 0:  # like the workers of a data loader, which outlive a killed process for some seconds
    os.write(other_end, b"1")
    time.sleep(60)
os.read(end, 1)
print(*process, flush=True)
time.sleep(60)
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


def test_a_killed_process_is_known_at_once(other) -> None:
    program, process = other
    assert find_ended({0: process, 1: own_process()}) == {0: False, 1: False}
    program.kill()
    program.wait()
    assert find_ended({0: process, 1: own_process()}, timeout=60) == {0: True, 1: False}


def test_a_stopped_process_has_not_ended(other) -> None:
    program, process = other
    program.send_signal(signal.SIGSTOP)
    os.waitpid(program.pid, os.WUNTRACED)
    assert find_ended({"stopped": process}, timeout=0.2) == {"stopped": None}
    program.send_signal(signal.SIGCONT)
    assert find_ended({"stopped": process}, timeout=60) == {"stopped": False}


def test_a_later_process_with_the_same_port_is_another_one() -> None:
    assert find_ended({"before": own_process()._replace(name="before")}) == {"before": True}


def test_the_socket_answers_with_the_name_and_reads_nothing() -> None:
    process = own_process()
    with socket.create_connection((process.host, process.port)) as connection:
        answer = connection.recv(1000)
        assert answer.decode() == process.name
        assert connection.recv(1000) == b""


def test_the_socket_is_bound_to_the_interface_of_gloo(monkeypatch: pytest.MonkeyPatch) -> None:
    from relaxc.runtime.comm import liveness

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with liveness._listen() as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
