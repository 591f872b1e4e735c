"""Keeps the errors of a chosen plan from the script, and lets all processes agree on when they leave that plan.

A worker whose plan fails gives the plan up (training/worker/guard.py), and trains alone. It can't wait for the other
processes at that point, since they may be waiting for it in a collective call of the script. So it writes the cause to
the store. A thread of each process finds the cause, and answers with the number of the last step that has begun:

    rank 0   fails in step 7, and answers 7.
    rank 1   has begun step 8 when its thread finds the cause, and answers 8.
    both     wait for all answers before their next step, and leave the plan before step 9.

No process can pass the agreed step. The threads answer, so a loop that is blocked delays no answer. A *step* here is
the time between two calls of `Fallback.reason`, which the chooser calls after each exchange.
"""

from __future__ import annotations

import threading
import time
import uuid
import weakref
from contextlib import suppress
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore  # not exported to type checkers

from relaxc.choice.replicas import first_nonempty
from relaxc.errors import WorkerLost
from relaxc.log import logger
from relaxc.training.comm import failure, process_groups
from relaxc.training.detection import Poller
from relaxc.training.model.parameters import shard_of
from relaxc.training.worker.worker import Worker

CAUSE, ANSWERS = "cause", "answers"
"""The keys in the store."""


class Fallback:
    """Guards the plans of one worker, from its attach until `remove`. All processes create it together.

    The script's own errors, and the error about a lost worker, still reach the script.
    """

    def __init__(self, worker: Worker) -> None:
        parameters = worker.runner.checked.parameters
        name = first_nonempty(uuid.uuid4().hex, worker, worker.options.group)  # The shards have no common keys yet.
        store = dist.distributed_c10d._get_default_store()  # noqa: SLF001 - there is no public function
        self._store: Any = PrefixStore(f"relaxc/fallback/{name}", store)
        self._worker = weakref.ref(worker)
        self._failures = worker.runner.connection.failures
        self._groups = worker.runner.connection.groups
        self._processes = self._groups.workers * shard_of(parameters)[1]
        self._rank = dist.get_rank()
        self._lock = threading.Lock()
        self._step = 0
        self._cause = ""
        """The cause of the failure, or an empty string until this process has answered."""
        self._last_step: float | None = None
        """The highest answer, once all processes have answered."""
        self._warning: weakref.finalize[..., Fallback] | None = None
        self._poller = Poller("relaxc fallback", self._poll, ends_with=dist.DistError)
        self._poller.start()
        worker.on_give_up = self._report

    def reason(self) -> str | None:
        """Return the cause of a failure if the plan must be left now, and else None. All processes get the same result.

        All processes must call it at the same points of their loops, such as before each step. While the plan is
        healthy, it only counts the call.

        Raises:
            WorkerLost: (RX0603) The plan has failed, and a process doesn't answer.
        """
        with self._lock:
            self._step += 1
            if not self._cause:
                return None
        if self._last_step is None:
            self._last_step = self._wait_for_answers()
        return self._cause if self._step > self._last_step else None

    def reset_steps(self) -> None:
        """Count the steps from 0 again, since join() lets the counts differ. The caller must then vote on a failure."""
        with self._lock:
            self._step = 0

    def remove(self) -> None:
        """Stop guarding. Call it after `leave_plan`."""
        self._poller.stop(0)
        if self._warning is not None:
            self._warning.detach()
        if (worker := self._worker()) is not None:
            worker.on_give_up = None

    def _report(self, cause: str) -> None:
        """Write the cause, unless another process has written one. Called when this worker gives up its plan."""
        with suppress(dist.DistError):  # The store ends with rank 0, whose script may have finished.
            cause = self._store.compare_set(CAUSE, "", cause).decode()
        self._answer(cause)

    def _poll(self) -> float:
        # The store may end with a worker that has finished, and torch prints a stack trace for each use of it then.
        if not self._cause and not self._failures.finished_ranks and self._store.check([CAUSE]):
            self._answer(self._store.get(CAUSE).decode())
        return failure.POLL_INTERVAL

    def _answer(self, cause: str) -> None:
        with self._lock:
            if self._cause:
                return
            self._cause, step = cause, self._step
            self._warning = weakref.finalize(self, _warn_of_end, cause)
        with suppress(dist.DistError):
            self._store.append(ANSWERS, f"{self._rank}:{step} ")  # A FileStore may drop the second of two equal texts.

    def _wait_for_answers(self) -> float:
        """Return the highest answer. The result is infinite if the script of another process has finished."""
        detector = self._groups.detector
        with detector.waiting("the return from a failed plan") as wait:
            while not self._failures.finished_ranks:
                steps = [int(answer.split(b":")[1]) for answer in self._store.get(ANSWERS).split()]
                if len(steps) == self._processes:
                    return max(steps)
                if detector.lost or time.monotonic() - wait.since > self._groups.timeout.total_seconds():
                    absent = f"rank {min(detector.lost)} is lost" if detector.lost else "a worker doesn't answer"
                    raise WorkerLost("RX0603", f"{self._cause}, and {absent}", failure.LOST_WORKER_HELP)
                time.sleep(process_groups.POLL_INTERVAL)
        return float("inf")


def _warn_of_end(cause: str) -> None:
    logger.warning(
        "the script has ended before the run could go back, so the workers have made their last steps alone, "
        "and their models differ. The reason: %s",
        cause,
    )
