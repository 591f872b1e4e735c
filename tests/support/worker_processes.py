"""Workers that tests may kill: processes that are forked from one that has imported torch.

`WorkerProcesses.start` returns at once, so that scenarios that mostly wait can wait side by side.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ports import free_port

PROGRAM = Path(__file__).parents[1] / "faults" / "programs" / "fork_server.py"


def scaled_timeout(seconds: float) -> float:
    """The time limit for something that takes `seconds` on an idle machine. It stays below pytest's limit."""
    return min(4 * seconds, 240)


def exists(pid: int) -> bool:
    """Whether a process still exists after a minute. One that is about to end gets this time."""
    end = time.monotonic() + 60
    while time.monotonic() < end:
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return False
        time.sleep(0.05)
    return True


class Worker:
    """A worker process. `pid` and `status` are None until they are known."""

    def __init__(self, log: Path, job: dict[str, Any]) -> None:
        self.log, self.job = log, job
        self.pid: int | None = None
        self.status: int | None = None

    @property
    def stderr(self) -> str:
        path = Path(f"{self.log}.err")
        return path.read_text() if path.exists() else ""

    def events(self, kind: str) -> list[dict[str, Any]]:
        text = self.log.read_text() if self.log.exists() else ""
        lines = text[: text.rfind("\n") + 1].splitlines()  # the last one may be half written
        return [e for e in map(json.loads, lines) if e["event"] == kind]

    def event(self, kind: str) -> dict[str, Any]:
        found = self.events(kind)
        assert found, f"no {kind} in {self.log}; status {self.status}; stderr:\n{self.stderr}"
        return found[0]

    def describe_hang(self) -> str:
        last_events = self.log.read_text().splitlines()[-5:] if self.log.exists() else []
        return "\n".join([f"{self.log} hangs after these events:", *last_events, self.stderr])

    def aborted(self) -> bool:
        return self.status in (-signal.SIGABRT, -signal.SIGSEGV) or "terminate called" in self.stderr


class WorkerProcesses:
    def __init__(self, folder: Path) -> None:
        self._folder, self._count = folder, itertools.count()
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        self._process = subprocess.Popen(
            [sys.executable, "-u", str(PROGRAM)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment,
        )
        self._workers: dict[str, Worker] = {}
        self._said: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        threading.Thread(target=self._read, daemon=True).start()

    def start(
        self, behaviour: str, workers: int, *, store: str = "file", ranks: dict[int, Any] | None = None, **job: Any
    ) -> list[Worker]:
        """Start workers and return them by rank.

        `job` has the settings of all workers, `ranks[r]` further settings of worker r. `store` is "file" or "tcp".
        """
        number = next(self._count)
        where = self.store(store)
        jobs = [
            {"behaviour": behaviour, "workers": workers, "rank": rank, "store": where,
             "log": str(self._folder / f"{number}.{rank}"), **job, **(ranks or {}).get(rank, {})}
            for rank in range(workers)
        ]  # fmt: skip
        started = [Worker(Path(j["log"]), j) for j in jobs]
        self._workers.update({str(w.log): w for w in started})
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(jobs) + "\n")
        self._process.stdin.flush()
        return started

    def store(self, kind: str) -> str:
        if kind == "tcp":
            return f"tcp://127.0.0.1:{free_port()}"
        return f"file://{self._folder / f'store{next(self._count)}'}"

    def wait(self, workers: list[Worker], seconds: float) -> None:
        """Wait until all workers have ended, and fail after the time limit. A stopped worker does not end."""
        end = time.monotonic() + scaled_timeout(seconds)
        while any(w.status is None for w in workers):
            assert time.monotonic() < end, "\n".join(w.describe_hang() for w in workers if w.status is None)
            self.look(0.1)

    def look(self, seconds: float) -> None:
        """Wait for news of a process for at most `seconds`."""
        try:
            said = self._said.get(timeout=seconds)
        except queue.Empty:
            return
        worker = self._workers[said["log"]]
        worker.pid, worker.status = said.get("pid", worker.pid), said.get("status", worker.status)

    def wait_for(self, worker: Worker, event: str, seconds: float) -> dict[str, Any]:
        end = time.monotonic() + scaled_timeout(seconds)
        while not worker.events(event):
            assert time.monotonic() < end and worker.status is None, f"no {event}; {worker.status}\n{worker.stderr}"
            self.look(0.02)
        return worker.event(event)

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._said.put(json.loads(line))

    def kill(self, workers: Iterable[Worker]) -> None:
        for worker in workers:
            if worker.pid is not None and worker.status is None:
                with contextlib.suppress(ProcessLookupError):  # it ended just now
                    os.kill(worker.pid, signal.SIGKILL)

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self.kill(self._workers.values())
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
