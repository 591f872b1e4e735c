"""Runs the commands of a part within a time limit, and records how the part has ended."""

import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from benchmarks.gpu.check.findings import Outcome, Verdict
from relaxc.base.supervisor import kill_command, supervised

ERROR = re.compile(r"^(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception): .*)", re.MULTILINE)
COLOR = re.compile(r"\x1b\[[\d;]*m")
KEPT_OUTPUT = 4000
"""The page shows this many characters of a failed part's log, since GitHub limits a comment to 65,536 characters."""
POLL_INTERVAL = 0.05


class PartFailed(Exception):
    """A part has failed. The message says why."""


class TimedOut(PartFailed):
    """A part has not ended within its time limit."""


class Skipped(Exception):
    """A part can't run on this host. The message says why."""


@dataclass(frozen=True)
class Command:
    """A command with its additional environment variables. `spawn` takes the arguments of Popen."""

    arguments: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    spawn: Callable[..., subprocess.Popen[Any]] = subprocess.Popen

    def start(self, log: IO[str]) -> subprocess.Popen[Any]:
        """Start the command below a supervisor, which can end all of its processes."""
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        return self.spawn(supervised(self.arguments), env={**os.environ, **self.environment}, **streams)


def run_part(name: str, work: Callable[[Path], str], folder: Path) -> Outcome:
    """Call `work` with the path of an empty log in `folder`. Its result or its exception is the outcome's message."""
    log = folder / (re.sub(r"\W+", "-", name.lower()).strip("-") + ".log")
    log.write_text("")
    start, output = time.monotonic(), ""
    try:
        verdict, message = Verdict.PASSED, work(log)
    except Skipped as reason:
        verdict, message = Verdict.SKIPPED, str(reason)
    except Exception as error:  # noqa: BLE001 - the other parts must run after any error
        verdict, message = Verdict.FAILED, str(error) if isinstance(error, PartFailed) else repr(error)
        output = read_log(log)[-KEPT_OUTPUT:]
    return Outcome(name, verdict, time.monotonic() - start, message, output)


def run_commands(commands: Sequence[Command], log: Path, limit: float) -> str:
    """Run the commands at the same time, and return their output, which they write to `log`.

    Raises PartFailed if a command fails, and TimedOut if `limit` seconds have passed. All processes are then killed.
    """
    processes, end = [], time.monotonic() + limit
    try:
        with log.open("a") as file:
            processes.extend(command.start(file) for command in commands)
        while (statuses := {process.poll() for process in processes}) != {0}:
            if failures := statuses - {None, 0}:
                raise PartFailed(f"ended with the status {failures.pop()}: {cause_in(read_log(log))}")
            if time.monotonic() > end:
                raise TimedOut(f"did not end within {limit:g} s")
            time.sleep(POLL_INTERVAL)
    finally:
        for process in processes:
            kill_command(process)
    return read_log(log)


@contextmanager
def in_background(command: Command) -> Iterator[None]:
    """Run the command until the context ends, and drop its output."""
    with Path(os.devnull).open("w") as nowhere:
        process = command.start(nowhere)
    try:
        yield
    finally:
        kill_command(process)


def read_log(log: Path) -> str:
    return COLOR.sub("", log.read_text(errors="replace"))


def last_line(output: str) -> str:
    return output.strip().rpartition("\n")[2]


def cause_in(output: str) -> str:
    """Return the first Python error, or else the last line. Later errors come from other workers and the launcher."""
    found = ERROR.search(output)
    return found[1] if found else last_line(output)
