"""Measures how long a run pauses when a worker is killed, with relaxc and with torchft.

Every 20 seconds one of four workers gets SIGKILL, and starts again after 5 seconds. torchft runs in an environment
of its own, which this script installs.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.fault_tolerance import kills_worker
from benchmarks.fault_tolerance.kills_worker import Step
from benchmarks.support.environments import in_environment
from benchmarks.support.results import Results, Row
from relaxc.elastic.store import serve
from relaxc.tools.hosts.hosts import Hosts, loopback_hosts

RESULTS = Results.beside(__file__)
WORKERS = 4
QUIET, INTERVAL = 10.0, 20.0
"""The seconds before the first kill, and after each kill. Each worker is killed once."""
HEARTBEAT_TIMEOUT_MS = 1000
"""The lighthouse of torchft gives up on a worker after this time. Its default of 5 s makes each pause that long."""


class Run:
    """Four workers, which are plain processes."""

    def __init__(self, hosts: Hosts, folder: Path, library: str, address: str) -> None:
        self._hosts, self._folder = hosts, folder
        self._command = [sys.executable, "-m", kills_worker.__name__, library, address, str(folder)]
        (folder / "end").touch()
        for number in range(WORKERS):
            (folder / f"{number}.result").touch()
            self._start(number)

    def _start(self, number: int) -> None:
        with (self._folder / f"{number}.log").open("a") as log:
            self._hosts.spawn(number, [*self._command, str(number)], stdout=log, stderr=subprocess.STDOUT)

    def steps(self, number: int | str = "*") -> list[Step]:
        """The steps of one worker or of all, in the order of time."""
        texts = (path.read_text() for path in self._folder.glob(f"{number}.jsonl"))
        return sorted(Step(*json.loads(line)) for text in texts for line in text.split("\n")[:-1])

    def _until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + 300
        while not condition():
            if time.monotonic() > end:
                raise TimeoutError("\n".join(path.read_text()[-2000:] for path in self._folder.glob("*.log")))
            time.sleep(0.5)

    def until_all_train(self) -> None:
        now = time.monotonic()
        self._until(lambda: len({s.pid for s in self.steps() if s.time > now and s.workers == WORKERS}) == WORKERS)

    def kill(self, number: int) -> float:
        """Kill a worker, and return the time."""
        os.kill(self.steps(number)[-1].pid, signal.SIGKILL)
        moment = time.monotonic()
        self._start(number)
        return moment

    def finish(self) -> set[str]:
        """End the run, and return the distinct hashes of the workers' weights."""
        self.until_all_train()
        (self._folder / "end").write_text(str(self.steps()[-1].iteration + 20))
        results = list(self._folder.glob("*.result"))
        self._until(lambda: all(path.read_text() for path in results))
        return {path.read_text() for path in results}


def sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def train(library: str, address: str) -> Row:
    """Kill each worker once. A pause lasts until the others have made a step without the killed worker."""
    with loopback_hosts(WORKERS) as hosts, tempfile.TemporaryDirectory() as folder:
        run = Run(hosts, Path(folder), library, address)
        run.until_all_train()
        start, kills = time.monotonic() + QUIET, []
        for number in range(WORKERS):
            sleep_until(start + number * INTERVAL)
            run.until_all_train()
            kills.append(run.kill(number))
        sleep_until(start + WORKERS * INTERVAL)
        models, steps = run.finish(), run.steps()
    pauses = [next(s.time for s in steps if s.time > kill and s.workers < WORKERS) - kill for kill in kills]
    return {
        "pauses": [round(pause, 2) for pause in pauses],
        "distinct_models": len(models),
    }


def with_relaxc() -> Row:
    store = serve(0)
    return train("relaxc", f"127.0.0.1:{store.port}")


def with_torchft() -> Row:
    from torchft.coordination import LighthouseServer

    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, heartbeat_timeout_ms=HEARTBEAT_TIMEOUT_MS)
    return train("torchft", f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}")


def measure() -> None:
    RESULTS.measure(with_relaxc, kills_worker.SPEC, library="relaxc")
    RESULTS.measure(partial(in_environment, "torchft", __name__, {}), library="torchft")


if __name__ == "__main__":  # in the environment of torchft
    print(json.dumps(with_torchft()))
