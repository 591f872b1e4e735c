"""Profiles some iterations with torch's profiler, and writes them as a timeline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch._compile import _disable_dynamo
from torch.profiler import ProfilerActivity, profile, record_function

from relaxc.errors import ExchangeError
from relaxc.runtime.attach_results import ScheduledPlan
from relaxc.runtime.model.training_objects import TrainingObjects
from relaxc.schedule.measured_timeline import (
    BACKWARD,
    BEGIN,
    BETWEEN,
    FORWARD,
    MARK,
    PREFIX,
    STEP,
    RecordedRange,
    timeline_of,
)
from relaxc.schedule.timeline import TimelineFile, write_timeline


class Profiling:
    """Marks the parts of each iteration in the profile, and stops the profiler after `iterations` of them."""

    def __init__(self, training: TrainingObjects, iterations: int) -> None:
        self._training, self._remaining = training, iterations
        self._profiler = profile(activities=[ProfilerActivity.CPU])
        self._stepped = True
        self._running = False
        self._hooks: list[Any] = []

    def start(self) -> None:
        model, optimizers = self._training.model, self._training.optimizers
        self._hooks = [
            model.register_forward_pre_hook(self._before_forward, prepend=True),
            model.register_forward_hook(self._after_forward),
            optimizers[0].register_step_pre_hook(self._before_step),
            optimizers[-1].register_step_post_hook(self._after_step),
        ]
        self._profiler.start()
        self._running = True

    def stop(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        if self._running:
            self._mark(BEGIN if self._stepped else BETWEEN)
            self._end()

    def _end(self) -> None:
        self._running = False
        self._profiler.stop()

    @_disable_dynamo
    def _before_forward(self, *_: Any) -> None:
        if not self._running or not torch.is_grad_enabled():
            return
        self._mark(BEGIN if self._stepped else FORWARD)
        if self._stepped:
            self._stepped = False
            self._remaining -= 1
            if self._remaining < 0:
                self._end()

    @_disable_dynamo
    def _after_forward(self, *_: Any) -> None:
        if torch.is_grad_enabled():
            self._mark(BACKWARD)

    def _before_step(self, *_: Any) -> None:
        self._mark(STEP)

    def _after_step(self, *_: Any) -> None:
        self._mark(BETWEEN)
        self._stepped = True

    def _mark(self, what: str) -> None:
        if self._running:
            with record_function(MARK + what):
                pass

    def ranges(self) -> list[RecordedRange]:
        """The parts of iterations and the exchanges in the profile, in seconds."""
        return [
            RecordedRange(e.name, e.time_range.start * 1e-6, e.time_range.end * 1e-6, e.thread)
            for e in self._profiler.events() or ()  # type: ignore[no-untyped-call]
            if e.name.startswith(PREFIX)
        ]


@contextmanager
def profiled(
    training: TrainingObjects, scheduled: ScheduledPlan, path: Path, iterations: int, rank: int
) -> Iterator[None]:
    """See AttachedPlan.profile."""
    if iterations < 1:
        raise ExchangeError("RX0640", f"a profile of {iterations} iterations", "give a number of at least 1")
    if scheduled.schedule.rank != rank:
        yield
        return
    if torch._C._autograd._profiler_enabled():  # noqa: SLF001 - no public way to it
        raise ExchangeError(
            "RX0640",
            "torch's profiler is running already, and only one can run",
            "stop it first",
        )
    profiling = Profiling(training, iterations)
    profiling.start()
    try:
        yield
    except BaseException:
        with suppress(Exception):
            profiling.stop()
        raise
    profiling.stop()
    write_timeline(path, _measured(scheduled, profiling.ranges()))


def _measured(scheduled: ScheduledPlan, ranges: Sequence[RecordedRange]) -> TimelineFile:
    manifest, schedule = scheduled.manifest, scheduled.schedule
    try:
        timeline, count = timeline_of(ranges, _varies(scheduled))
    except ValueError:
        raise ExchangeError(
            "RX0640", "the block of profile() has no complete iteration",
            "run a loop in it that calls the attached model and steps the optimizer",
        ) from None  # fmt: skip
    return TimelineFile(timeline, "measured", manifest.spec, manifest.hash, schedule.workers, schedule.rank, count)


def _varies(scheduled: ScheduledPlan) -> bool:
    """Whether iterations differ in their exchanges."""
    return any(b.program is not None and b.program.control for b in scheduled.manifest.bodies)
