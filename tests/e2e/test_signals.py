"""A signal that ends `relaxc run` or `relaxc hosts` leaves no process behind."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import pytest
from emulated_hosts import skip_without_hosts
from waiting import HANG, until

RELAXC = [sys.executable, "-m", "relaxc"]
RUN, HOSTS = [*RELAXC, "run", "--"], [*RELAXC, "hosts", "--network", "100Mbps", "--"]
PREFIXES = {"run": RUN, "hosts": HOSTS, "nested": [*HOSTS, *RUN]}
SLEEP = ["sleep", "3000"]
COMMANDS = {
    "plain": SLEEP,
    "shell": ["sh", "-c", "sleep 3000; sleep 3001"],
    "own session": ["sh", "-c", "setsid sh -c 'sleep 3000; sleep 3001' & wait"],
}
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--no-python", "--nproc-per-node", "1"]


class Job:
    """A command in a session of its own. A variable in the environment marks all processes that it starts."""

    def __init__(self, command: Sequence[str]) -> None:
        self._mark, self.copies = uuid4().hex, 2 if "hosts" in command else 1
        command = ["env", "--default-signal=INT,HUP", f"TEST_JOB={self._mark}", *command]  # pytest may ignore them
        self.process = subprocess.Popen(command, start_new_session=True)

    def processes(self) -> dict[int, list[str]]:
        """Return the arguments of each process. A namespace of `relaxc hosts` ends with the last of its processes."""
        found = {}
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if self._mark.encode() in (folder / "environ").read_bytes():
                    found[int(folder.name)] = (folder / "cmdline").read_text().split("\0")[:-1]
        return found

    def wait_for(self, arguments: list[str]) -> None:
        until(
            lambda: self.process.poll() is not None or list(self.processes().values()).count(arguments) >= self.copies
        )
        assert self.process.poll() is None

    def send(self, number: int, to_group: bool) -> None:
        (os.killpg if to_group else os.kill)(self.process.pid, number)


@contextmanager
def started(command: Sequence[str]) -> Iterator[Job]:
    if "hosts" in command:
        skip_without_hosts()
    job = Job(command)
    try:
        yield job
    finally:
        for pid in job.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        job.process.wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "command", "name", "to_group"),
    [
        ("nested", "own session", "SIGTERM", False),
        *((prefix, "shell", "SIGTERM", False) for prefix in PREFIXES),
        ("run", "own session", "SIGTERM", True),
        ("run", "own session", "SIGINT", True),  # The shell lets its background job ignore SIGINT.
        ("run", "own session", "SIGHUP", False),
        ("hosts", "own session", "SIGINT", True),
        ("hosts", "own session", "SIGHUP", True),
        ("nested", "plain", "SIGTERM", True),
        ("nested", "own session", "SIGINT", False),
    ],
)
def test_all_processes_have_ended_when_relaxc_ends(prefix: str, command: str, name: str, to_group: bool) -> None:
    with started([*PREFIXES[prefix], *COMMANDS[command]]) as job:
        job.wait_for(SLEEP)
        job.send(signal.Signals[name], to_group)
        assert job.process.wait(HANG) == 128 + signal.Signals[name]
        assert not job.processes()


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "to_group"), [("run", False), ("hosts", True), ("nested", False)])
def test_all_processes_are_killed_with_relaxc(prefix: str, to_group: bool) -> None:
    with started([*PREFIXES[prefix], "env", "--ignore-signal=TERM", *COMMANDS["own session"]]) as job:
        job.wait_for(SLEEP)
        job.send(signal.SIGKILL, to_group)
        until(lambda: not job.processes())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"], ids=["timeout", "Ctrl-C"])
def test_the_workers_of_torchrun_end_although_they_have_their_own_sessions(name: str) -> None:
    with started(["timeout", "3000", *PREFIXES["nested"], *TORCHRUN, *COMMANDS["shell"]]) as job:
        job.wait_for(SLEEP)
        job.send(signal.Signals[name], to_group=False)  # timeout passes it on as it does when its time is over
        job.process.wait(HANG)
        assert not job.processes()


@pytest.mark.parametrize(
    ("prefix", "word"),
    [
        ("run", "relaxc"),
        pytest.param("run", "python", marks=pytest.mark.slow),
        pytest.param("run", "sh -c", marks=pytest.mark.slow),
        pytest.param("nested", "relaxc", marks=pytest.mark.slow),
    ],
)
def test_a_signal_to_the_processes_that_match_a_word_ends_all(prefix: str, word: str) -> None:
    """`pkill -f WORD` chooses processes in this way."""
    with started([*PREFIXES[prefix], *COMMANDS["shell"]]) as job:
        job.wait_for(SLEEP)
        for pid, arguments in job.processes().items():
            if word in " ".join(arguments):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        assert job.process.wait(HANG) == 128 + signal.SIGTERM
        assert not job.processes()


@pytest.mark.slow
def test_an_earlier_signal_to_the_supervisor_does_not_hide_a_signal_to_relaxc() -> None:
    with started([*RUN, *SLEEP]) as job:
        job.wait_for(SLEEP)
        (supervisor,) = [pid for pid, arguments in job.processes().items() if arguments[0] == "supervisor"]
        os.kill(supervisor, signal.SIGTERM)
        until(lambda: "ShdPnd:\t0000000000000000" in Path(f"/proc/{supervisor}/status").read_text())
        job.send(signal.SIGTERM, to_group=False)
        assert job.process.wait(HANG) == 128 + signal.SIGTERM


SLOW_COMPILER = """#!/bin/sh
case "$*" in *-shared*|*" -c "*|*"-o switch"*) sleep 3000; exit 1;; esac
exec c++ "$@"
"""
"""Like g++, this compiler leaves the work to a child, and passes no signal on to the child."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "run --spec compress=8bit -- true",
        pytest.param("compile four_bits -o {folder}/plan", marks=pytest.mark.slow),
        pytest.param("hosts --network 100Mbps -- true", marks=pytest.mark.slow),
    ],
)
def test_a_signal_ends_the_compilers(arguments: str, tmp_path: Path) -> None:
    compiler = tmp_path / "compiler"
    compiler.write_text(SLOW_COMPILER)
    compiler.chmod(0o755)
    environment = ["env", f"CXX={compiler}", f"RELAXC_CACHE={tmp_path / 'cache'}"]
    with started([*environment, *RELAXC, *(word.format(folder=tmp_path) for word in arguments.split())]) as job:
        until(lambda: job.process.poll() is not None or SLEEP in job.processes().values())
        job.send(signal.SIGTERM, to_group=False)
        assert job.process.wait(HANG) == -signal.SIGTERM
        until(lambda: not job.processes())


SAVES = """
import os, signal, subprocess, sys, time
from pathlib import Path

folder, signals = Path(sys.argv[1]), []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
helper = subprocess.Popen(["sleep", "3000"], process_group=0)
while not signals:
    time.sleep(0.01)
(folder / f"{os.getpid()}.saving").touch()
while not (folder / "go on").exists():
    time.sleep(0.01)
time.sleep(1)  # lets a second signal arrive
(folder / f"{os.getpid()}.saved").write_text(f"{len(signals)} signal, helper has status {helper.poll()}")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "to_group"), [("run", False), ("run", True), ("hosts", True), ("nested", True)])
def test_a_script_below_a_shell_gets_one_signal_and_its_time_to_save(
    prefix: str, to_group: bool, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    script = shlex.join([sys.executable, "-c", SAVES, str(tmp_path)])
    with started([*PREFIXES[prefix], "sh", "-c", f"{script}; sleep 3001"]) as job:
        job.wait_for(SLEEP)
        job.send(signal.SIGTERM, to_group)
        until(lambda: len(list(tmp_path.glob("*.saving"))) == job.copies)
        if not to_group:
            until(lambda: "relaxc: waiting for process" in capfd.readouterr().err)
        (tmp_path / "go on").touch()
        job.process.wait(HANG)
        saved = [file.read_text() for file in tmp_path.glob("*.saved")]
        assert saved == ["1 signal, helper has status None"] * job.copies and not job.processes()


ASKS = """
import time
import msgspec
from relaxc.base import background

background.PROGRAM = "import subprocess; subprocess.run(['sleep', '3000'])"  # a build that waits for its compiler
call = background.BackgroundCall("", msgspec.Struct(), int)
time.sleep(3000)
"""


@pytest.mark.slow
@pytest.mark.parametrize("to_group", [False, True])
def test_the_background_process_of_a_worker_has_ended_with_its_compiler(to_group: bool) -> None:
    with started([*RUN, sys.executable, "-c", ASKS]) as job:
        job.wait_for(SLEEP)
        job.send(signal.SIGTERM, to_group)
        job.process.wait(HANG)
        assert not job.processes()


def test_a_command_that_ends_by_itself_keeps_its_background_job() -> None:
    with started([*RUN, "sh", "-c", "sleep 3000 &"]) as job:
        assert job.process.wait(HANG) == 0
        until(lambda: list(job.processes().values()) == [SLEEP])
