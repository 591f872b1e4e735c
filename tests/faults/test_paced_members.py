"""A paced run goes on when a worker is killed in an iteration that it skips, and takes a new worker."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

import pytest
from cases import one_in
from worker_processes import Worker, WorkerProcesses, scaled_timeout

from relaxc.runtime.membership.store import serve

SPECS = ["relax updates { every = 12 }", *one_in(2, ["relax with streaming_diloco { period = 12, late = 5 }"])]


@pytest.mark.parametrize("spec", SPECS)
def test_a_worker_is_killed_in_a_skipped_iteration(processes: WorkerProcesses, spec: str) -> None:
    store, workers = serve(0), list[Worker]()

    def start(seconds: float, **job: object) -> Worker:
        address = f"127.0.0.1:{store.port}"
        workers.extend(processes.start("paced", 1, address=address, spec=spec, seconds=seconds, brisk=True, **job))
        return workers[-1]

    def until(true: Callable[[], object]) -> None:
        end = time.monotonic() + scaled_timeout(30)
        while not true():
            in_order = time.monotonic() < end and all(w.status in (None, -signal.SIGKILL) for w in workers)
            assert in_order, "\n".join(f"{w.status} {w.events('period')[-1:]} {w.stderr}" for w in workers)
            processes.look(0.1)

    def train_together(*members: Worker) -> None:
        """Wait until all skip except the first, and compare their iteration, scheduler and anchor."""
        before = [len(w.events("period")) for w in members]

        def periods() -> list[list[dict]]:
            new = [w.events("period")[count:] for w, count in zip(members, before, strict=True)]
            return [[event for event in events if event["workers"] == len(members)] for events in new]

        until(
            lambda: (
                all(len(p) > 2 for p in periods()) and all(p[-1]["skipped"] > p[0]["skipped"] for p in periods()[1:])
            )
        )
        last = min(p[-1]["common"][0] for p in periods())
        first, *others = [next(e["common"] for e in p if e["common"][0] == last) for p in periods()]
        assert first[1] == last + 1 and all(other == first for other in others)

    try:
        fast, slow, victim = start(0.005), start(0.06), start(0.06, dies=True)
        until(lambda: victim.status is not None)
        train_together(fast, slow)
        train_together(fast, slow, start(0.06))
    finally:
        processes.kill(workers)
