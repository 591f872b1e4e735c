"""Under torchrun: a restart after a failure, and Ctrl-C."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from folders import FAULTS_SCRIPTS
from ports import free_port
from waiting import HANG, until
from worker_processes import exists

pytestmark = pytest.mark.slow
PROGRAM = FAULTS_SCRIPTS / "elastic.py"


def start(what: str, folder: Path, *options: str) -> subprocess.Popen[str]:
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nproc-per-node=2",
        f"--master-port={free_port()}",
        *options,
    ]
    return subprocess.Popen(
        [*command, str(PROGRAM), what, str(folder)], stderr=subprocess.PIPE, text=True, start_new_session=True,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )  # fmt: skip


@contextmanager
def running(what: str, folder: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    with start(what, folder, *options) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def interrupt(process: subprocess.Popen[str], folder: Path) -> str:
    """Send Ctrl-C as soon as the workers wait. Return the standard error of torchrun."""
    until(lambda: len(list(folder.glob("waiting.*"))) == 2 or process.poll() is not None)
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does
    return process.communicate(timeout=HANG)[1]


def test_control_c_leaves_no_process(tmp_path: Path) -> None:
    with running("wait", tmp_path) as process:
        said = interrupt(process, tmp_path)
    assert "terminate called" not in said
    pids = [int(path.read_text()) for path in tmp_path.glob("attached.*")]
    assert len(pids) == 2
    assert not [pid for pid in pids if exists(pid)]


def test_the_second_attempt_trains(tmp_path: Path) -> None:
    with running("die", tmp_path, "--max-restarts=1") as process:
        _, said = process.communicate(timeout=HANG)
    assert process.returncode == 0, said
    assert "terminate called" not in said
    assert sorted(p.name for p in tmp_path.glob("done.*")) == ["done.1.0", "done.1.1"]
    results = [json.loads((tmp_path / f"done.1.{rank}").read_text()) for rank in (0, 1)]
    assert results[0] == results[1]
    assert results[0]["iterations"] == 8
