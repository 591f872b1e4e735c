"""Starts scripts in new processes, or in forked workers with the environment variables of torchrun."""

import importlib
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest
from folders import DDP_SCRIPTS
from forked_python import forked_python
from pool import FORK_SERVER
from ports import free_port
from waiting import HANG

GPT2 = "transformers.models.gpt2.modeling_gpt2"


def on_two_workers(script: Path | str, *imports: str) -> list[str]:
    """Return a command that starts the script as torchrun does, on forked workers that have the modules `imports`."""
    return [*forked_python(*imports), str(DDP_SCRIPTS / "launch.py"), str(script), *imports]


def start(*arguments: str) -> subprocess.Popen[str]:
    """Start a new Python with the arguments. Its output is one text."""
    return start_command(sys.executable, *arguments)


def start_command(*command: str) -> subprocess.Popen[str]:
    """Start the command in a new session. Its output is one text."""
    environment = {**os.environ, "HF_HUB_OFFLINE": "1"}
    return subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        start_new_session=True,
    )  # fmt: skip


def output_of(process: subprocess.Popen[str]) -> str:
    """Return what the process printed. Kill it with its children if it takes too long."""
    try:
        out, _ = process.communicate(timeout=HANG)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        out, _ = process.communicate()
        pytest.fail(f"no end within {HANG} s:\n{out}")
    assert process.returncode == 0, out
    return out


def torchrun(script: Path, *arguments: str, workers: int = 2, imports: Sequence[str] = ()) -> str:
    """Run the script on all workers in the current folder, and return what they printed.

    Most of torchrun's time goes into imports. So this function forks the workers, with the environment variables of
    torchrun, from a process that has imported torch and the modules `imports`.
    """
    command = [str(script), *arguments]
    with tempfile.NamedTemporaryFile("r") as log:
        launcher = FORK_SERVER.Process(target=_launch, args=(command, workers, imports, free_port(), log.name))
        launcher.start()
        try:
            launcher.join(HANG)
        finally:
            if launcher.is_alive():
                os.killpg(launcher.pid, signal.SIGKILL)
        output = log.read()
    assert launcher.exitcode == 0, output
    return output


def _launch(command: list[str], workers: int, imports: Sequence[str], port: int, log: str) -> None:
    os.setsid()
    for stream in (sys.stdout, sys.stderr):
        os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), stream.fileno())
    fork_workers(command, workers, imports, port)


def fork_workers(command: list[str], workers: int, imports: Sequence[str], port: int) -> None:
    """Import the modules, and run the script of `command` in forks of this process, with torchrun's variables."""
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), HF_HUB_OFFLINE="1", TORCHELASTIC_RUN_ID="test")
    os.environ.update(WORLD_SIZE=str(workers), LOCAL_WORLD_SIZE=str(workers), GROUP_RANK="0")
    for module in imports:
        importlib.import_module(module)
    from torch.multiprocessing import start_processes

    start_processes(_run_script, (command,), workers, start_method="fork")


def _run_script(rank: int, command: list[str]) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
    sys.argv = command
    sys.path.insert(0, str(Path(command[0]).parent))
    runpy.run_path(command[0], run_name="__main__")
