"""The predicted timeline of an iteration: the intervals in which each resource (a *lane*) is busy."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

LANES = ("compute", "encode", "link", "latency", "decode")
"""`latency` is the time in which messages are under way and the link is idle."""
MIN_WAITING = 0.1
"""A training loop that waits for a smaller fraction of its time is bound by its computation."""


@dataclass(frozen=True, slots=True)
class Activity:
    """A time in which a lane is busy, in seconds after the iteration begins."""

    lane: str
    start: float
    end: float
    label: str
    bucket: int = -1
    """-1 where the work belongs to no bucket."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """A predicted iteration. With a period, the times are means, and the spans show an iteration with an exchange."""

    spans: tuple[Activity, ...]
    iteration: float
    """The time from one iteration to the next, in seconds."""
    alone: float
    """The time of an iteration without an exchange."""
    bound: str
    """The lane that limits the speed: see `limiting_lane`."""

    @property
    def exposed(self) -> float:
        """The time of the exchange that does not overlap with computation."""
        return max(self.iteration - self.alone, 0.0)

    @property
    def length(self) -> float:
        """The end of the last span, or the length of the iteration if that is longer."""
        return max([self.iteration, *(span.end for span in self.spans)])


def busy(spans: Iterable[Activity], lane: str) -> float:
    """The seconds in which a lane is busy. Spans that overlap count once."""
    total = 0.0
    until = float("-inf")
    for start, end in sorted((s.start, s.end) for s in spans if s.lane == lane):
        total += max(0.0, end - max(start, until))
        until = max(until, end)
    return total


def while_idle(spans: Sequence[Activity], lane: str) -> list[Activity]:
    """The parts of the spans during which `lane` is idle."""
    gaps = []
    until = -math.inf
    for start, end in [*sorted((s.start, s.end) for s in spans if s.lane == lane), (math.inf, math.inf)]:
        if start > until:
            gaps.append((until, start))
        until = max(until, end)
    return [part for parts in clip_spans((s for s in spans if s.lane != lane), gaps) for part in parts]


def limiting_lane(spans: Sequence[Activity], seconds: float) -> str:
    """The lane that is busy longest while the training loop waits, or `compute` if the loop hardly waits.

    `seconds` is the length of the iterations that the spans belong to.
    """
    if busy(spans, "compute") >= (1 - MIN_WAITING) * seconds:
        return "compute"
    exposed = while_idle(spans, "compute")
    return max(LANES, key=lambda lane: busy(exposed, lane))


def clip_spans(spans: Iterable[Activity], windows: Sequence[tuple[float, float]]) -> list[list[Activity]]:
    """The parts of the spans in each window. Windows must be in order and not overlap."""
    clipped: list[list[Activity]] = [[] for _ in windows]
    starts = [start for start, _ in windows]
    for span in spans:
        index = max(bisect_right(starts, span.start) - 1, 0)
        while index < len(windows) and windows[index][0] < span.end:
            start, end = max(span.start, windows[index][0]), min(span.end, windows[index][1])
            if end > start:
                clipped[index].append(replace(span, start=start, end=end))
            index += 1
    return clipped


def merge_spans(spans: Iterable[Activity], gap: float) -> list[Activity]:
    """Merge spans of the same lane, bucket and label with at most `gap` seconds between them, for drawing."""
    result: list[Activity] = []
    last: dict[tuple[str, int, str], int] = {}
    for span in sorted(spans, key=lambda s: (s.start, s.end)):
        label = span.label if span.lane != "link" else ""  # the label of a link has the size of the message
        key = (span.lane, span.bucket, label)
        if key in last and span.start <= result[last[key]].end + gap:
            before = result[last[key]]
            result[last[key]] = replace(before, end=max(before.end, span.end))
            continue
        last[key] = len(result)
        result.append(span)
    return result
