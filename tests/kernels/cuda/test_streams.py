"""The order between streams, and failures of a device, on a device that only logs its calls (logging_device.cpp).

The emulation cannot show this, since a call on the CPU has always completed when it returns.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from torch.utils.cpp_extension import include_paths, library_paths

from relaxc.build import compiler

HERE = Path(__file__).parent
BEGIN = """
import ctypes, sys, threading, time, torch
ctypes.CDLL(sys.argv[1])
from relaxc.build.runtime_library import load_runtime
runtime = load_runtime()
library = runtime.DeviceLibrary(None, torch.device("privateuseone", 0), 0, b"", [])

class Watch:
    slice = 0.1
    def on_wait(self, *_):
        pass
    def on_failure(self, *what):
        print("failure:", *what, flush=True)
        raise RuntimeError("told")

operations = runtime.Engine(runtime.Channel(), 0, 1, 0, None, Watch(), tolerates_failures=True, device=library)
job = operations.make_exchange([])
"""
APPLIES = """
def matchmaker():
    operations.start(job, 0)
    while not operations.is_done(job):
        time.sleep(0.001)

thread = threading.Thread(target=matchmaker)
thread.start()
thread.join()
print("arrived", file=sys.stderr, flush=True)
operations.is_done(job)
print("applies", file=sys.stderr, flush=True)
operations.stop()
"""
IN_STEP = """
def says(what):
    time.sleep(0.3)
    print(what, file=sys.stderr, flush=True)

job = operations.make_exchange([runtime.Piece(0, phases=[[]])])
operations.run([], 0, [])
says("computed")
operations.start(job, 0, deferred=True)
says("started")
operations.mark_ready(job, 0)
says("ready")
operations.wait(job, 0)
says("waited")
operations.stop()
"""
FAILS = """
try:
    operations.start(job, 0)
    for _ in range(3):
        time.sleep(0.1)
        operations.wait(job, -1)
        operations.wait_reusable(job)
    print("failed:", operations.failure(job), flush=True)
except RuntimeError as error:
    print("raised:", error, flush=True)
operations.stop()
"""


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = tmp_path_factory.mktemp("device") / "device.so"
    command = [
        *compiler.find().command, "-std=c++20", "-O0", "-shared", "-fPIC", *(f"-I{path}" for path in include_paths()),
        str(HERE / "logging_device.cpp"), "-o", str(library), *(f"-L{path}" for path in library_paths()), "-lc10",
    ]  # fmt: skip
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return library


def ran(device: Path, program: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", BEGIN + program, str(device)], env={**os.environ, **environment}, capture_output=True,
        text=True, timeout=120, check=False,
    )  # fmt: skip


def test_the_stream_of_the_caller_waits_for_received_messages(device: Path) -> None:
    """The stream of the matchmaker (0) waits for that of the queue when the exchange has completed. The training stream
    (7) waits when the result is applied."""
    done = ran(device, APPLIES)
    assert done.returncode == 0, done.stderr
    before, _, behind = done.stderr.partition("arrived")
    lines = before.split("\n")
    assert "record 1" in lines and lines.index("follow 0") > lines.index("record 1") and "follow 7" not in lines
    assert "follow 7" in behind.partition("applies")[0]
    assert "the host waits" not in done.stderr


def test_streams_of_training_and_queue_wait_for_each_other(device: Path) -> None:
    """The stream of the queue (1) waits for computed values, and for the kernels that make a bucket ready. The training
    stream (7) waits for the messages. The host waits for neither."""
    done = ran(device, IN_STEP)
    assert done.returncode == 0, done.stderr
    steps = done.stderr.split()
    places = [steps.index(word) for word in ("computed", "started", "ready", "waited")]
    between = {
        word: [" ".join(steps[n : n + 2]) for n in range(before, after) if steps[n] in ("record", "follow")]
        for word, before, after in zip(("computed", "started", "ready", "waited"), (0, *places), places, strict=False)
    }
    assert between["computed"] == ["record 7"]
    assert between["started"] == ["follow 1"]
    assert between["ready"][:3] == ["record 7", "follow 1", "record 1"]
    assert between["waited"] == ["follow 7"]
    assert "the host waits" not in done.stderr


def test_a_failed_device_does_not_end_the_process(device: Path) -> None:
    """The exchange's thread only records the failure. The next call of the training thread raises the exception."""
    done = ran(device, FAILS, FAILS="1")
    assert done.returncode == 0, done.stderr
    assert "device-side assert triggered" in done.stdout
