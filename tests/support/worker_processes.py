"""Workers that tests may kill or stop. Each runs a function of tests/support/scripts/faults/behaviours.py.

The workers are forked from the fork server of the pool, which has imported torch. A worker writes events to its log,
and a test waits for these events. A worker in turn can wait until the test tells it to go on.
"""

import dataclasses
import functools
import importlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from folders import FAULTS_SCRIPTS
from pool import FORK_SERVER
from ports import free_port
from waiting import HANG

NEVER = 1000
"""A timeout in seconds that no test reaches. A wait that only this timeout would end fails its test."""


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


@functools.cache
def plan_of(spec: str) -> Any:
    """Compile a spec. The plan has small buckets, so that a small model has several."""
    import loops
    import msgspec

    plan = loops.plan(spec)
    sizes = {"first_bucket_bytes": 2000, "bucket_bytes": 8000, "compressed_bucket_bytes": 8000}
    return dataclasses.replace(plan, manifest=msgspec.structs.replace(plan.manifest, **sizes))


def _run_worker(job: dict[str, Any]) -> None:
    for descriptor, suffix in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{job['log']}.{suffix}", os.O_WRONLY | os.O_CREAT, 0o600), descriptor)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # SIGINT is ignored if pytest runs in the background
    sys.path.insert(0, str(FAULTS_SCRIPTS))
    importlib.import_module("behaviours").run(job)


class Worker:
    """A worker process, which starts at once."""

    def __init__(self, job: dict[str, Any]) -> None:
        self.log, self.job = Path(job["log"]), job
        self.log.touch()
        self._events: list[dict[str, Any]] = []
        self._bytes_read = 0
        self._process = FORK_SERVER.Process(target=_run_worker, args=(job,))
        self._process.start()
        self.pid: int = self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status, or None if the worker has not ended. -N means that signal N has killed it."""
        return self._process.exitcode

    @property
    def stderr(self) -> str:
        path = Path(f"{self.log}.err")
        return path.read_text() if path.exists() else ""

    def events(self, kind: str) -> list[dict[str, Any]]:
        new = self.log.read_bytes()[self._bytes_read :]
        complete = new[: new.rfind(b"\n") + 1]  # the last line may be half written
        self._bytes_read += len(complete)
        self._events += map(json.loads, complete.splitlines())
        return [event for event in self._events if event["event"] == kind]

    def event(self, kind: str) -> dict[str, Any]:
        found = self.events(kind)
        assert found, f"no {kind} in {self.describe()}"
        return found[0]

    def tell(self, name: str, value: Any = True) -> None:
        """Give the worker a value, which it reads with `log.told(name)` or waits for with `log.wait_for(name)`."""
        new = Path(f"{self.log}.new")
        new.write_text(json.dumps(value))
        new.replace(f"{self.log}.{name}")

    def describe(self) -> str:
        last_events = self.log.read_text().splitlines()[-3:]
        return "\n".join([f"{self.log}, status {self.status}:", *last_events, self.stderr])

    def aborted(self) -> bool:
        return self.status in (-signal.SIGABRT, -signal.SIGSEGV) or "terminate called" in self.stderr

    def kill(self) -> None:
        """Kill the worker, and wait until it has ended."""
        self._process.kill()
        self._process.join()


class WorkerProcesses:
    """The workers of one test."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._workers: list[Worker] = []
        self._stores: list[Any] = []

    def start(self, behaviour: str, workers: int, *, ranks: dict[int, Any] | None = None, **job: Any) -> list[Worker]:
        """Start workers and return them by rank.

        `job` has the settings of all workers, `ranks[r]` further settings of worker r. The text in `spec` is compiled
        here, before any worker can wait for another one.
        """
        logs = [str(self.folder / f"worker{len(self._workers) + rank}") for rank in range(workers)]
        job |= {"behaviour": behaviour, "workers": workers, "logs": logs}
        if "spec" in job:
            job["plan"] = plan_of(job["spec"])
        for rank, log in enumerate(logs):
            self._workers.append(Worker({**job, "rank": rank, "log": log, **(ranks or {}).get(rank, {})}))
        return self._workers[-workers:]

    def start_group(self, behaviour: str, workers: int, *, rank_0_hosts: bool = False, **job: Any) -> list[Worker]:
        """Start the workers of a process group. Their store is in this process, unless `rank_0_hosts` it."""
        port = free_port() if rank_0_hosts else self.serve().port
        return self.start(behaviour, workers, port=port, rank_0_hosts=rank_0_hosts, **job)

    def serve(self) -> Any:
        """Return a new TCPStore. A FileStore would block all workers if a stopped worker held its lock."""
        from relaxc.elastic.store import serve

        self._stores.append(serve(0))
        return self._stores[-1]

    def until[T](self, condition: Callable[[], T], in_order: Callable[[], bool] = lambda: True) -> T:
        """Return the first result of `condition` that is true. Fail as soon as `in_order()` is false."""
        end = time.monotonic() + HANG / 2  # before pytest's own limit, so that the failure describes the workers
        while True:
            may_go_on = in_order() and time.monotonic() < end
            if result := condition():
                return result
            assert may_go_on, "\n".join(worker.describe() for worker in self._workers)
            time.sleep(0.05)

    def wait(self, workers: Iterable[Worker]) -> None:
        """Wait until the workers have ended. A stopped worker does not end."""
        for worker in workers:
            self.until(lambda worker=worker: worker.status is not None)

    def wait_for(self, worker: Worker, event: str) -> dict[str, Any]:
        return self.until(lambda: worker.events(event), lambda: worker.status is None)[0]

    def close(self) -> None:
        for worker in self._workers:
            worker.kill()
        self._stores.clear()
