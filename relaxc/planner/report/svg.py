"""Draws a timeline as an SVG: a row for each lane, a box for each span."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from html import escape

from relaxc.schedule.timeline import LANES, Activity, Timeline, merge_spans
from relaxc.units import format_seconds

LEFT, WIDTH, ROW, GAP = 96, 1000, 26, 6
BOTTOM = len(LANES) * (ROW + GAP)
"""Sizes in units of the view box."""
SMALLEST_GAP = 1e-3
"""Spans with a smaller gap between them, as a share of the axis, are drawn as one box."""
THINNEST_BOX = 1.5
TICKS = 8


def drawing(timeline: Timeline, buckets: Collection[int] = ()) -> str:
    """Draw a timeline. The boxes of `buckets` link to the element `#bucket-N`."""
    return (
        f'<svg viewBox="0 0 {LEFT + WIDTH + 32} {BOTTOM + 24}" role="img" aria-label="lanes of an iteration">'
        f"{''.join(_axis(timeline.length))}{''.join(_lanes(timeline, buckets))}</svg>"
    )


def _lanes(timeline: Timeline, buckets: Collection[int]) -> Iterator[str]:
    length = timeline.length
    for number, lane in enumerate(LANES):
        y = number * (ROW + GAP)
        yield f'<text class="lane" x="0" y="{y + 18:g}">{lane}</text>'
        yield f'<rect class="row" x="{LEFT}" y="{y:g}" width="{WIDTH}" height="{ROW}"/>'
        spans = (s for s in timeline.spans if s.lane == lane)
        yield from (_box(span, length, y, buckets) for span in merge_spans(spans, length * SMALLEST_GAP))
    end = LEFT + WIDTH * timeline.iteration / length
    yield f'<line class="end" x1="{end:.2f}" x2="{end:.2f}" y1="0" y2="{BOTTOM}"/>'


def _box(span: Activity, length: float, y: float, buckets: Collection[int]) -> str:
    x, width = LEFT + WIDTH * span.start / length, max(WIDTH * (span.end - span.start) / length, THINNEST_BOX)
    label = span.label if span.lane != "link" else "on the link"
    bucket = f", bucket {span.bucket}" if span.bucket >= 0 else ""
    title = f"{label}{bucket}: {format_seconds(span.end - span.start)} from {format_seconds(span.start)}"
    box = (
        f'<rect class="box {span.lane} {_css_class(span.label)}" data-bucket="{span.bucket}" x="{x:.2f}" y="{y:g}" '
        f'width="{width:.2f}" height="{ROW}"><title>{escape(title)}</title></rect>'
    )
    return f'<a href="#bucket-{span.bucket}">{box}</a>' if span.bucket in buckets else box


def _css_class(label: str) -> str:
    return label if label.isalpha() else ""


def _axis(length: float) -> Iterator[str]:
    step = _round_step(length / TICKS)
    for number in range(int(length / step) + 1 if step > 0 else 0):
        x = LEFT + WIDTH * number * step / length
        yield f'<line class="tick" x1="{x:.2f}" x2="{x:.2f}" y1="0" y2="{BOTTOM}"/>'
        label = format_seconds(number * step)
        yield f'<text class="tick" x="{x:.2f}" y="{BOTTOM + 16}" text-anchor="middle">{label}</text>'


def _round_step(least: float) -> float:
    """The next of 1, 2 or 5 times a power of ten that is at least `least`."""
    if least <= 0:
        return 0.0
    power = 10.0 ** math.floor(math.log10(least))
    return next((power * times for times in (1, 2, 5) if power * times >= least), power * 10)
