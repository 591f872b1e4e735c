"""A paced run goes on when a worker is killed in an iteration that it skips, and takes a new worker."""

from __future__ import annotations

import member_runs
import pytest
from worker_processes import Worker, WorkerProcesses

pytestmark = pytest.mark.slow


class Run(member_runs.Run):
    behaviour = "paced"


@pytest.mark.parametrize(
    "spec", ["relax updates { every = 12 }", "relax with streaming_diloco { period = 12, late = 5 }"]
)
def test_a_worker_is_killed_in_a_skipped_iteration(processes: WorkerProcesses, spec: str) -> None:
    run = Run(processes)
    run.job |= {"spec": spec, "seconds": 0.06}

    def train_together(*members: Worker) -> None:
        """Wait until all skip except the first, and compare their iteration, scheduler and anchor."""
        before = [len(w.events("period")) for w in members]

        def periods() -> list[list[dict]]:
            new = [w.events("period")[count:] for w, count in zip(members, before, strict=True)]
            return [[event for event in events if event["workers"] == len(members)] for events in new]

        run.until(
            lambda: (
                all(len(p) > 2 for p in periods()) and all(p[-1]["skipped"] > p[0]["skipped"] for p in periods()[1:])
            )
        )
        last = min(p[-1]["common"][0] for p in periods())
        first, *others = [next(e["common"] for e in p if e["common"][0] == last) for p in periods()]
        assert first[1] == last + 1 and all(other == first for other in others)

    fast, slow, victim = run.start(seconds=0.001), run.start(), run.start(dies=True)
    run.until(lambda: victim.status is not None)
    train_together(fast, slow)
    train_together(fast, slow, run.start())
