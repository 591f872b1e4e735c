"""A run with a real membership, whose workers are processes of tests/faults/programs/interrupted.py."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL, SIGSTOP
from typing import Any

from worker_processes import Worker, WorkerProcesses, scaled_timeout

from relaxc.runtime.membership.store import serve


class Run:
    def __init__(self, processes: WorkerProcesses, folder: Path) -> None:
        self.processes, self._folder, self.store = processes, folder, serve(0)
        self.workers: list[Worker] = []
        self.servers: list[Worker] = []
        self._may_end: list[Worker] = []
        self.job: dict[str, Any] = {
            "address": f"127.0.0.1:{self.store.port}", "end": str(folder / "end"), "armed": str(folder / "armed"),
            "brisk": True, "silent": 1000,
        }  # fmt: skip
        self._end_after(10**9)

    def begin(self, spec: str, every: int = 0, **fault: Any) -> tuple[list[Worker], Worker]:
        """Start two healthy workers and one with a fault, which may happen as soon as all three train."""
        self.job |= {"spec": spec, "every": every} | ({"silent": 3} if fault.get("signal") == SIGSTOP else {})
        healthy, faulty = [self.start(), self.start()], self.start(**fault)
        self.until_members(*self.workers)
        self.arm()
        return healthy, faulty

    def arm(self) -> None:
        (self._folder / "armed").touch()

    def start_store(self, port: int = 0, host: str = "127.0.0.1", **job: Any) -> Worker:
        """Let a process of its own serve the store of the run, so that it can be killed or stopped."""
        [server] = self.processes.start("store", 1, port=port, **job)
        self.servers.append(server)
        self.job["address"] = f"{host}:{self.processes.wait_for(server, 'serving', 30)['port']}"
        return server

    def start(self, may_end: bool = False, **job: Any) -> Worker:
        self.workers += self.processes.start("member", 1, name=str(len(self.workers)), **(self.job | job))
        if may_end:
            self._may_end.append(self.workers[-1])
        return self.workers[-1]

    def until(self, true: Callable[[], object]) -> None:
        end = time.monotonic() + scaled_timeout(15)
        while not true():
            in_order = time.monotonic() < end and all(
                w.status in (None, 0, -SIGKILL) or w in self._may_end for w in self.workers
            )
            assert in_order, "\n".join(f"{w.status} {w.events('step')[-1:]} {w.stderr}" for w in self.workers)
            self.processes.look(0.1)

    def until_members(self, *workers: Worker) -> None:
        """Wait until these workers, and no others, make steps together."""
        now = time.monotonic()

        def trains(worker: Worker) -> bool:
            return sum(s["time"] > now and s["workers"] == len(workers) for s in worker.events("step")) > 2

        self.until(lambda: all(map(trains, workers)))

    def _end_after(self, iterations: int) -> None:
        (self._folder / "new").write_text(str(iterations))
        (self._folder / "new").replace(self._folder / "end")

    def end(self, *workers: Worker, rest: int = 0) -> list[dict[str, Any]]:
        """End the run `rest` iterations after a round of each spec. Return the last event of each worker."""
        self._end_after(max(w.events("step")[-1]["iteration"] for w in workers) // 12 * 12 + 36 + rest)
        self.until(lambda: all(w.status == 0 for w in workers))
        return [w.event("detached") for w in workers]

    def ends_with_equal_weights(self, *workers: Worker) -> bool:
        first, *others = self.end(*workers)
        return all(other["weights"] == first["weights"] for other in others)


def logs(*workers: Worker) -> str:
    return "".join(worker.stderr for worker in workers)


def last_step(worker: Worker) -> dict[str, Any]:
    return worker.events("step")[-1]
