"""Starts the workers of the demo, reads their events, and watches for failures."""

import os
import selectors
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import IO

from rich.console import Console

from relaxc.tools.demo import events as settings
from relaxc.tools.demo import report
from relaxc.tools.demo.events import Event, Preparing, Settings, from_line
from relaxc.tools.demo.report import Display, Outcome, record
from relaxc.tools.hosts.hosts import Hosts, Link, hosts_or_loopback

SILENCE = 120.0
"""The time limit between two lines of output while training."""
PREPARATION = 600.0
"""The time limit while a worker imports torch and compiles the runtime."""
LAST_LINES = 15
GRACE = 1.0
"""Seconds in which other workers may fail for the same reason, so that the report has them all."""
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
"""Workers have one thread, because several share a core. c10d would warn that it can't look up the host name."""


class WorkerFailed(Exception):
    """A worker failed or stopped reporting. The message has the last lines of its standard error."""


@dataclass
class WorkerProcess:
    """A process that trains. `errors` is its standard error."""

    rank: int
    process: "subprocess.Popen[bytes]"
    errors: IO[bytes]

    def last_lines(self) -> str:
        return "\n".join(self._error_lines()[-LAST_LINES:])

    def last_line(self) -> str:
        return f"worker {self.rank}: {''.join(self._error_lines()[-1:])}"

    def _error_lines(self) -> list[str]:
        self.errors.seek(0)
        return self.errors.read().decode(errors="replace").splitlines()

    def failure(self, what: str) -> WorkerFailed:
        return WorkerFailed(f"worker {self.rank} {what}; its last lines:\n{self.last_lines()}")


def start(hosts: Hosts, settings: Settings, exchanges: Sequence[str]) -> list[WorkerProcess]:
    """Start a worker on each host. They train with one of `exchanges` after the other."""
    port = hosts.free_port()
    command = [sys.executable, "-m", "relaxc.tools.demo.worker"]
    command += ["--settings", settings.to_json(), "--exchanges", ",".join(exchanges)]
    return [start_worker(hosts, rank, port, command) for rank in range(hosts.count)]


def start_worker(hosts: Hosts, rank: int, port: int, command: Sequence[str]) -> WorkerProcess:
    """Start a command as a worker of torch.distributed."""
    errors = tempfile.TemporaryFile()  # noqa: SIM115 - it is closed and deleted together with the WorkerProcess
    environment = {**ENVIRONMENT, **hosts.rendezvous(rank, port)}
    stdout = subprocess.PIPE if rank == 0 else errors
    return WorkerProcess(rank, hosts.spawn(rank, command, env=environment, stdout=stdout, stderr=errors), errors)


def events(workers: Sequence[WorkerProcess]) -> Iterator[Event]:
    """Yield the events of worker 0 until all workers have ended. Raises WorkerFailed if one fails."""
    for line in _output(workers):
        event = from_line(line)
        if event is not None:
            yield event
    _finish(workers)


def _output(workers: Sequence[WorkerProcess]) -> Iterator[str]:
    """Yield the lines of worker 0 until it closes its output. Check all workers meanwhile."""
    stdout = workers[0].process.stdout
    assert stdout is not None
    rest, last_output, limit = b"", time.monotonic(), PREPARATION
    with selectors.DefaultSelector() as selector:
        selector.register(stdout, selectors.EVENT_READ)
        while True:
            if selector.select(timeout=0.25):
                chunk = os.read(stdout.fileno(), 1 << 16)
                if not chunk:
                    return
                last_output = time.monotonic()
                *complete, rest = (rest + chunk).split(b"\n")
                for line in complete:
                    text = line.decode(errors="replace")
                    limit = PREPARATION if isinstance(from_line(text), Preparing) else SILENCE
                    yield text
            _check(workers, time.monotonic() - last_output, limit)


def _check(workers: Sequence[WorkerProcess], silent: float, limit: float) -> None:
    """Raises WorkerFailed if a worker has failed, or if there was no output for longer than `limit` seconds."""
    if _failed(workers):
        time.sleep(GRACE)
        raise _cause(_failed(workers))
    if silent > limit:
        raise workers[0].failure(f"has printed nothing for {silent:.0f} s")


def _failed(workers: Sequence[WorkerProcess]) -> list[WorkerProcess]:
    return [worker for worker in workers if worker.process.poll() not in (None, 0)]


def _cause(failed: Sequence[WorkerProcess]) -> WorkerFailed:
    """The failure of one worker, with the last line of each other one.

    A worker that was ended by a signal comes first, because the others fail when it is gone.
    """
    first = min(failed, key=lambda worker: worker.process.returncode > 0)
    failure = str(first.failure(_exit_reason(first.process.returncode)))
    return WorkerFailed("\n".join([failure, *(worker.last_line() for worker in failed if worker is not first)]))


def _exit_reason(status: int) -> str:
    return f"was ended by signal {-status}" if status < 0 else f"ended with exit status {status}"


def _finish(workers: Sequence[WorkerProcess]) -> None:
    """Wait until all workers have ended. Raises WorkerFailed if one fails."""
    since = time.monotonic()
    while any(worker.process.poll() is None for worker in workers):
        _check(workers, time.monotonic() - since, SILENCE)
        time.sleep(0.05)
    _check(workers, 0.0, SILENCE)


EXCHANGES = ("ddp", "fp16", "quickstart")
FULL_STEPS = 84
QUICK_STEPS = 8


def run(
    *,
    workers: int = 4,
    link: Link | None = None,
    steps: int | None = None,
    quick: bool = False,
    console: Console | None = None,
    exchanges: Sequence[str] = EXCHANGES,
) -> int:
    """Train the same model with each exchange over links of 200 Mbit/s or `link`, and compare them.

    Return the exit status: 0, 1 if a worker failed, or 130 after Ctrl-C.
    """
    console = console or Console()
    options = settings.quick(steps or QUICK_STEPS) if quick else settings.full(steps or FULL_STEPS)
    try:
        with hosts_or_loopback(workers, link or Link(200)) as hosts:
            outcomes = train(hosts, options, exchanges, console)
            report.show(console, outcomes, hosts)
    except WorkerFailed as error:
        console.print(str(error), markup=False, highlight=False, soft_wrap=True)
        return 1
    except KeyboardInterrupt:
        console.print("interrupted: all processes have been ended")
        return 130
    return 0


def train(hosts: Hosts, options: settings.Settings, exchanges: Sequence[str], console: Console) -> dict[str, Outcome]:
    """Run the training, and show its progress."""
    console.print(introduction(hosts, options))
    outcomes: dict[str, Outcome] = {}
    workers = start(hosts, options, exchanges)
    with Display(console, exchanges, options.steps) as display:
        for event in events(workers):
            record(outcomes, event)
            display.show(event)
    return outcomes


def introduction(hosts: Hosts, options: settings.Settings) -> str:
    """A sentence about the training that follows."""
    links = (
        f"each with a link of {hosts.link}"
        if hosts.link
        else f"without emulated links, so this says nothing about speed ({hosts.reason})"
    )
    return (
        f"{hosts.count} workers, {links}: a character transformer learns the source of Python's standard library, "
        f"{options.size.context} characters per worker and step, {options.steps} steps"
    )
