"""A worker that fails again and again waits, and one whose torchrun was killed ends."""

import os
import signal
import subprocess
import sys
from functools import partial

import pytest
from detectors import answering_socket
from waiting import HANG

from relaxc.comm.failure_detector import Process
from relaxc.elastic import replica
from relaxc.elastic.replica import Start, count_start, seconds_to_wait

ENDED = Process("ended", "127.0.0.1", 1)
LAUNCHER = """
import os, subprocess, sys, time
worker = subprocess.Popen([sys.executable, "-c", sys.argv[1]], env={**os.environ, "TORCHELASTIC_RUN_ID": "a"})
time.sleep(600)
"""
WORKER = """
import time
from torch._C._distributed_c10d import HashStore
from relaxc.elastic.membership import Membership
membership = Membership(HashStore)
print("started", flush=True)
time.sleep(600)
"""


def waits(lives: list[float], process: Process = ENDED) -> list[float]:
    """The wait before each start, if the processes live for so many seconds."""
    start, now, result = None, 1000.0, []
    for life in lives:
        start = count_start(start, now, process)
        result.append(seconds_to_wait(start))
        now += result[-1]
        start = Start(now, start.count, process)
        now += life
    return result


def test_a_worker_that_fails_soon_after_each_start_waits_longer_each_time() -> None:
    assert waits([5] * 9) == [0, 0, 0, 60, 120, 240, 480, 600, 600]


def test_a_worker_that_has_trained_for_a_while_does_not_wait() -> None:
    assert waits([5, 5, 5, 300, 5, 5, 5, 5]) == [0, 0, 0, 60, 0, 0, 0, 60]


def test_processes_of_one_host_that_all_still_run_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without LOCAL_RANK they all count as starts of the same worker."""
    monkeypatch.setattr(replica, "ask", partial(replica.ask, timeout=HANG))
    assert waits([1] * 6, answering_socket().process) == [0] * 6


def test_a_worker_ends_if_its_torchrun_is_killed() -> None:
    launcher = subprocess.Popen(
        [sys.executable, "-c", LAUNCHER, WORKER], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert launcher.stdout is not None and launcher.stderr is not None
    assert launcher.stdout.readline() == "started\n"
    os.kill(launcher.pid, signal.SIGKILL)
    assert "torchrun has ended, so this worker ends too" in launcher.stderr.read()  # until the worker has ended
    launcher.wait()
    launcher.stdout.close()
    launcher.stderr.close()
