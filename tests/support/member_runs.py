"""A run with a real membership, whose workers are processes of tests/support/scripts/faults/interrupted.py."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from signal import SIGKILL
from typing import Any

import loops
from families import FAMILIES
from ports import free_port
from worker_processes import NEVER, Worker, WorkerProcesses

SPECS = {
    "exact": FAMILIES["exact"],
    "coded": loops.CODED,
    "late": loops.LATE,
    "choco": FAMILIES["gossip"],
    "swarm": FAMILIES["asynchronous"],
    "mix": "relax weights { topology = ring }",
    "hypercube": "relax weights { topology = hypercube }",
    "rarely": "relax updates { every = 100 }",
    "updates": "relax updates { every = 4, compress = 8bit }",
    "late updates": "relax updates { every = 6, delay = 2 }",
    "staggered updates": "relax with late_updates",
    "momentum": "relax momentum { warmup = 4, eps = 1 }",  # with a small eps, so short a warm-up can diverge
    "mixed": "relax gradients for ndim < 2\nrelax updates { every = 4 }",
    "pairs": "relax weights { topology = random_pairs, delay = async }",
    "factors": "relax gradients { compress = lowrank(2) }",
    "ring weights": "relax weights { topology = ring, delay = async }",
    "swarm_8bit": "swarm_8bit",
    "adpsgd": "adpsgd",
    "average": """algorithm average {
  step
  let own = weight
  let center = mean(weight)
  after async { weight += center - own }
}
relax with average""",
}
HEARTBEAT_TIMEOUT = 3
"""A short value for `heartbeat_timeout`, in seconds. Heartbeats don't need the GIL, so a slow worker doesn't time out."""


class Run:
    behaviour = "member"

    def __init__(self, processes: WorkerProcesses) -> None:
        self.processes, self.store = processes, processes.serve()
        self.workers: list[Worker] = []
        self._may_end: list[Worker] = []
        self.job: dict[str, Any] = {"address": f"127.0.0.1:{self.store.port}", "folder": processes.folder}

    def begin(self, spec: str, every: int = 0, **fault: Any) -> tuple[list[Worker], Worker]:
        """Start two healthy workers and one with a fault, which may happen as soon as all three train."""
        self.job |= {"spec": spec, "every": every}
        healthy, faulty = [self.start(), self.start()], self.start(**fault)
        self.until_members(*self.workers)
        self.arm()
        return healthy, faulty

    def arm(self) -> None:
        (self.processes.folder / "armed").touch()

    def start_store(self, port: int = 0, host: str = "127.0.0.1", **job: Any) -> Worker:
        """Let a process of its own serve the store of the run, so that it can be killed or stopped."""
        [server] = self.processes.start("store", 1, port=port or free_port(), **job)
        self.processes.wait_for(server, "serving")
        self.job["address"] = f"{host}:{server.job['port']}"
        return server

    def start(self, **job: Any) -> Worker:
        return self.start_processes(1, **job)[0]

    def start_processes(self, count: int, may_end: bool = False, **job: Any) -> list[Worker]:
        """Start one member, which consists of `count` processes. An error fails the test unless the member `may_end`."""
        job = self.job | job | {"name": str(len(self.workers))}
        started = self.processes.start(self.behaviour, count, **job | {"spec": SPECS.get(job["spec"], job["spec"])})
        self.workers += started
        self._may_end += started if may_end else []
        return started

    def limit(self, *workers: Worker, **seconds: float) -> None:
        """Set the limits `heartbeat_timeout`, `timeout` and `store_call` of running workers. All others become NEVER."""
        limits = {"heartbeat_timeout": NEVER, "timeout": NEVER, "store_call": NEVER} | seconds
        for worker in workers:
            worker.tell("limits", limits)
        self.until(lambda: all(w.events("limits")[-1:] == [{"event": "limits", **limits}] for w in workers))

    @contextmanager
    def impatient(self, *workers: Worker) -> Iterator[None]:
        """Within the block, these workers exclude a worker that is silent for HEARTBEAT_TIMEOUT seconds."""
        self.limit(*workers, heartbeat_timeout=HEARTBEAT_TIMEOUT)
        yield
        self.limit(*workers)

    def until[T](self, condition: Callable[[], T]) -> T:
        def in_order() -> bool:
            return all(w.status in (None, 0, -SIGKILL) or w in self._may_end for w in self.workers)

        return self.processes.until(condition, in_order)

    def until_members(self, *workers: Worker, members: int = 0, steps: int = 3) -> int:
        """Wait until these workers, and no others, have made new steps in one view. Return the number of the view."""
        before = [len(worker.events("step")) for worker in workers]

        def view() -> int:
            last = [worker.events("step")[count:][-steps:] for worker, count in zip(workers, before, strict=True)]
            views = {step["view"] if step["workers"] == (members or len(workers)) else 0 for s in last for step in s}
            return views.pop() if len(views) == 1 and all(len(s) == steps for s in last) else 0

        return self.until(view)

    def end(self, *workers: Worker, rest: int = 0) -> list[dict[str, Any]]:
        """End the run `rest` iterations after a round of each spec. Return the last event of each worker."""
        (self.processes.folder / "ending").symlink_to(str(rest))
        self.until(lambda: all(w.status == 0 for w in workers))
        return [w.event("detached") for w in workers]

    def ends_with_equal_weights(self, *workers: Worker) -> bool:
        first, *others = self.end(*workers)
        return all(other["weights"] == first["weights"] for other in others)


def logs(*workers: Worker) -> str:
    return "".join(worker.stderr for worker in workers)


def last_step(worker: Worker) -> dict[str, Any]:
    return worker.events("step")[-1]
