"""Pads the steps of a worker by sleep, as if each worker had an accelerator of its own."""

import random
import time
from pathlib import Path

from benchmarks.papers.swarm_sgd.study import JITTER, STEP_SECONDS, Stragglers


class Padding:
    """Gives the computation of each step a fixed time with some jitter, however many workers share the cores.

    The time in which the calling thread runs or waits for a core counts towards the fixed time, and sleep fills the
    rest. A wait for an exchange doesn't count, so it makes the step longer.

    Attributes:
        due: The sum of the fixed times of all steps so far.
        slept: The seconds of `due` that were spent in sleep.
    """

    def __init__(self, rank: int, seed: int, stragglers: Stragglers) -> None:
        self.due = self.slept = 0.0
        self._draw, self._start = random.Random(f"{seed} {rank}"), _runnable_seconds()
        self._slowdown = stragglers.slowdown
        self._probability = stragglers.probability if rank < stragglers.workers else 0

    def sleep(self) -> None:
        """Sleep for the rest of this step's time."""
        slowdown = self._slowdown if self._draw.random() < self._probability else 1
        self.due += slowdown * STEP_SECONDS * self._draw.uniform(1 - JITTER, 1 + JITTER)
        rest = max(0.0, self.due - self.slept - (_runnable_seconds() - self._start))
        time.sleep(rest)
        self.slept += rest


def _runnable_seconds() -> float:
    """Return how long this thread has run or has waited for a core, as Linux counts it."""
    running, waiting, _ = Path("/proc/thread-self/schedstat").read_text().split()
    return (int(running) + int(waiting)) / 1e9
