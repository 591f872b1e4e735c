"""The clock of a run, and the snapshots of all workers' weights."""

import math
import time

import torch
from torch import Tensor

from benchmarks.papers.swarm_sgd.study import SNAPSHOT_SECONDS
from benchmarks.support.workers import FORK


class Recording:
    """Keeps the clock and the snapshots in memory that forked processes share, so neither uses the emulated links.

    Snapshot i has the weights of each worker after its last step that ended by the time i * SNAPSHOT_SECONDS.
    """

    def __init__(self, workers: int, weights: Tensor, seconds: float) -> None:
        self._last = FORK.RawValue("i", round(seconds / SNAPSHOT_SECONDS))
        self._start, self._steps = FORK.RawValue("d"), FORK.Value("i")
        self._barrier = FORK.Barrier(workers + 1, action=self._start_clock)
        shape = (workers, self.last + 1, len(weights))
        self._weights = torch.frombuffer(FORK.RawArray("f", math.prod(shape)), dtype=torch.float32).view(shape)
        self._weights[:, 0] = weights
        self._is_saved = torch.frombuffer(FORK.RawArray("b", math.prod(shape[:2])), dtype=torch.bool).view(shape[:2])
        self._is_saved[:, 0] = True

    @property
    def last(self) -> int:
        """The number of the snapshot with which the run ends."""
        return self._last.value

    def end_at(self, index: int) -> None:
        self._last.value = index

    def start(self) -> None:
        """Wait for all workers and for one observer, and start the clock."""
        self._barrier.wait()

    def _start_clock(self) -> None:
        self._start.value = time.monotonic()

    def elapsed(self) -> float:
        return time.monotonic() - self._start.value

    def may_begin(self, step: int) -> bool:
        """Whether to take this step. When the time is over, a worker still takes each step that any worker has begun,
        because a synchronous exchange of such a step waits for it."""
        with self._steps.get_lock():
            if self.elapsed() < self.last * SNAPSHOT_SECONDS:
                self._steps.value = max(self._steps.value, step + 1)
            return step < self._steps.value

    def save(self, rank: int, weights: Tensor, elapsed: float) -> None:
        """Save weights for the next snapshot. A later step that ends before this snapshot replaces them."""
        if (index := math.ceil(elapsed / SNAPSHOT_SECONDS)) <= self.last:
            self._weights[rank, index], self._is_saved[rank, index] = weights, True

    def snapshot(self, index: int) -> Tensor:
        """Return the weights of a snapshot, with one row for each worker."""
        newest = (self._is_saved[:, : index + 1] * torch.arange(index + 1)).argmax(1)
        return self._weights[torch.arange(len(newest)), newest]
