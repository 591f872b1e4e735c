"""Decides which iterations a worker computes, so that it keeps up with the fastest worker.

The pace of a run is the time of a step of its fastest worker, say 1 s on rank 0. Rank 1 needs 4 s. Each iteration that
rank 1 skips gives it a *lead* of 1 s over rank 0. After 3 skips it computes a step, which ends when rank 0 ends its 4th
step. Only durations are compared, so the workers need no common clock.

The workers share their step times through the store, so that the training loop never waits for them.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

from relaxc.errors import ExchangeError
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.detection import Poller

MEASURED_STEPS = 32
"""The time of a step is the median of this many steps, so a compilation or a pause doesn't count."""
MIN_STEPS = 3
TOLERANCE = 1.03
"""A worker that is slower than the pace by at most this factor skips nothing."""
ERROR_BOUND = 3.0
"""A worker must be slower by this many standard errors, so that equal workers with noisy step times skip nothing."""

FIRST_PAUSE = 0.05
"""Seconds between two reads of the store, until the times of all workers are known."""
PAUSE = 0.5
"""Seconds between two later reads."""
WORKERS_PER_PAUSE = 8
"""Larger runs read less often, which limits the work of the store."""


class Pace:
    """The times of this worker's steps, and its lead over the run. All times are in seconds."""

    def __init__(self) -> None:
        self.fastest = math.inf
        """The shortest time of a step among the other workers. The caller sets it."""
        self._steps: deque[float] = deque(maxlen=MEASURED_STEPS)
        self._lead = 0.0
        """How far this worker is ahead of the fastest worker. It is negative if this worker is behind."""
        self._skipped_with_lead = 0
        """The iterations since the last step that this worker has skipped although it was not behind."""

    @property
    def step(self) -> float | None:
        """The time of a step of this worker, or None before enough steps were measured."""
        return statistics.median(self._steps) if len(self._steps) >= MIN_STEPS else None

    @property
    def _slowness(self) -> float:
        """The time of a step as a multiple of the pace. It is 1 unless this worker is clearly slower."""
        if len(self._steps) < MIN_STEPS:
            return 1.0
        low, median, high = statistics.quantiles(self._steps, method="inclusive")
        error = (high - low) / math.sqrt(len(self._steps))  # about the standard error of a median
        return median / self.fastest if median - ERROR_BOUND * error > TOLERANCE * self.fastest else 1.0

    @property
    def is_starved(self) -> bool:
        """Whether this worker would skip for ever, because the waits for exchanges keep using up its lead.

        Rank 1 needs 4 s for a step, and rank 0 needs 1 s. So rank 1 should compute after 3 skips. But if it waits for
        rank 0 in every 2nd iteration, its lead returns to 0 each time. After 2 * 4 skips it computes anyway.
        """
        return self._slowness > 1 and self._skipped_with_lead >= 2 * self._slowness

    def should_compute(self) -> bool:
        """Whether the next step would end at most half an iteration after the same step of the fastest worker."""
        slowness = self._slowness
        return slowness == 1 or self._lead / self.fastest + 1.5 >= slowness or self.is_starved

    def measure(self, seconds: float) -> None:
        """Record the time of an ordinary step."""
        self._steps.append(seconds)

    def advance(self, computed: bool, busy: float, waited: float) -> None:
        """Update the lead after an iteration with `busy` seconds of own work and `waited` seconds of waiting."""
        if computed:
            self._skipped_with_lead = 0
        elif self._lead >= 0:
            self._skipped_with_lead += 1
        self._lead = self._lead + self.fastest - busy if self._slowness > 1 else 0.0
        if self._lead > 0:
            self._lead = max(self._lead - waited, 0.0)

    def restart(self) -> None:
        """Forget the lead or the lag, since the workers have waited for each other."""
        self._lead = 0.0


@dataclass
class PacedIteration:
    """Records the calls that the body of a paced loop has made in one iteration."""

    t: int
    periods: set[int]
    """The periods of `AttachedPlan.every` in the loop's first iteration. No worker skips the end of such a period."""
    is_first: bool
    is_common: bool = False
    """Whether `every` has returned True, so that all workers run the rest of this iteration."""

    def note_period(self, period: int, is_after_step: bool) -> None:
        """Record a call of `every`. Raises ExchangeError (RX0751) if a worker could skip the end of the period."""
        if self.is_first:
            self.periods.add(period)
        is_known_to_all = self.is_common or period in self.periods
        if not (is_after_step and is_known_to_all):
            raise ExchangeError(
                "RX0751",
                f"relaxed.every({period}) precedes the step of a paced loop, or its first iteration lacks it",
                "call it in each iteration, after optimizer.step()",
            )

    def refuse_collective(self, call: str) -> None:
        """Raises ExchangeError (RX0751) unless all workers run the rest of this iteration."""
        if not self.is_common:
            raise ExchangeError(
                "RX0751",
                f"{call} in an iteration of a paced loop, which other workers may skip",
                "put it under `if relaxed.every(100):`, after the step; log each worker's own loss",
            )


class StepTimes:
    """A thread that writes `own` to the store, and reads the times of the other workers. Times are in seconds."""

    def __init__(self, groups: ProcessGroups) -> None:
        self.own: float | None = None
        self.fastest: float | None = None
        """The shortest time of the other workers, or None until each of them has written its time."""
        self._store = groups.store
        self._rank = groups.rank
        self._workers = groups.workers
        self._detector = groups.detector
        self.poller = Poller("relaxc pace", self._poll)
        self.poller.start()

    def _poll(self) -> float:
        if self.own is None:
            return FIRST_PAUSE
        # While the store is lost or has a bad record, the last pace holds.
        with suppress(RuntimeError, ExchangeError, ValueError):
            self._store.set(f"pace/{self._rank}", repr(self.own))
            self._read()
        return (FIRST_PAUSE if self.fastest is None else PAUSE) * max(1, self._workers / WORKERS_PER_PAUSE)

    def _read(self) -> None:
        keys = [f"pace/{r}" for r in range(self._workers) if r != self._rank and r not in self._detector.lost]
        if not keys:
            self.fastest = math.inf
        elif self._store.check(keys):
            self.fastest = min(seconds for seconds in map(float, self._store.multi_get(keys)) if seconds > 0)
