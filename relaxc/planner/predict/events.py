"""A discrete-event simulator for the threads of one worker, which share its cores.

A thread is a generator. It yields its next request: `Compute`, some seconds of a core, or an `Event` to wait for. If
more threads compute than there are cores, they all become slower by the same factor.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Generator
from dataclasses import dataclass, field

from relaxc.schedule.timeline import Activity

SAME_TIME = 1e-12
"""Seconds. Times with a smaller difference count as equal, because of rounding."""


@dataclass(frozen=True, slots=True)
class Compute:
    """Seconds of a core. The work appears in the timeline if it has a lane."""

    seconds: float
    lane: str
    label: str
    bucket: int = -1


@dataclass(eq=False)
class SimulatedEvent:
    """Something that happens once, at `time`."""

    time: float | None = None
    """None until it has happened."""
    waiting: list[Thread] = field(default_factory=list)


Need = Compute | SimulatedEvent
Thread = Generator[Need, None, None]


@dataclass(eq=False, slots=True)
class _Task:
    """A thread that computes."""

    thread: Thread
    need: Compute
    start: float
    remaining: float


class Simulator:
    """`spans` records the activities of the threads, in the order in which they ended."""

    def __init__(self, cores: int) -> None:
        self.now = 0.0
        self.spans: list[Activity] = []
        self._cores = cores
        self._runnable: list[Thread] = []
        self._computing: list[_Task] = []
        self._timers: list[tuple[float, int, SimulatedEvent]] = []
        self._count = itertools.count()

    def start(self, thread: Thread) -> None:
        self._runnable.append(thread)

    def set(self, event: SimulatedEvent) -> None:
        """Let an event happen now, unless it has happened before."""
        if event.time is None:
            event.time = self.now
            self._runnable += event.waiting
            event.waiting = []

    def at(self, time: float) -> SimulatedEvent:
        """An event that happens at this time, or now if the time has passed."""
        event = SimulatedEvent()
        if time <= self.now + SAME_TIME:
            event.time = self.now
        else:
            heapq.heappush(self._timers, (time, next(self._count), event))
        return event

    def run(self) -> None:
        """Run until no thread can continue."""
        while self._step():
            pass

    def _step(self) -> bool:
        while self._runnable:
            self._advance(self._runnable.pop(0))
        if not self._computing and not self._timers:
            return False
        speed = min(1.0, self._cores / len(self._computing)) if self._computing else 1.0
        next_end = min((task.remaining for task in self._computing), default=math.inf) / speed
        next_timer = self._timers[0][0] - self.now if self._timers else math.inf
        self._pass_time(min(next_end, max(next_timer, 0.0)), speed)
        return True

    def _advance(self, thread: Thread) -> None:
        """Run a thread until it has to wait."""
        for need in thread:
            if isinstance(need, Compute):
                if need.seconds <= 0:
                    continue
                self._computing.append(_Task(thread, need, self.now, need.seconds))
                return
            if need.time is None:
                need.waiting.append(thread)
                return

    def _pass_time(self, seconds: float, speed: float) -> None:
        self.now += seconds
        for task in self._computing:
            task.remaining -= seconds * speed
        ended = [task for task in self._computing if task.remaining <= SAME_TIME]
        if ended:
            self._computing = [task for task in self._computing if task.remaining > SAME_TIME]
        for task in ended:
            need = task.need
            if need.lane:
                self.spans.append(Activity(need.lane, task.start, self.now, need.label, need.bucket))
            self._runnable.append(task.thread)
        while self._timers and self._timers[0][0] <= self.now + SAME_TIME:
            self.set(heapq.heappop(self._timers)[2])
