"""Writes a predicted iteration as one HTML page without dependencies, and as a trace file for Chrome and Perfetto.

The page has the plan's ratio to DDP, the next plan to try, the timeline as an SVG, and the buckets.
"""

import json
import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from string import Template
from typing import Any, NamedTuple

from relaxc.base.units import format_seconds
from relaxc.model.profile import ParameterTimes
from relaxc.predict.cost_model import TOLERANCE
from relaxc.predict.ranking import Prediction, Ranking
from relaxc.predict.report import BucketRow, summary
from relaxc.predict.simulator.timeline import LANES, Activity, Timeline, busy, merge_spans, while_idle

LEFT = 96
WIDTH = 1000
ROW = 26
GAP = 6
BOTTOM = len(LANES) * (ROW + GAP)
"""Sizes in units of the view box."""
SMALLEST_GAP = 1e-3
"""Spans with a smaller gap between them, as a fraction of the axis, are drawn as one box."""
THINNEST_BOX = 1.5
TICKS = 8
MICROSECONDS = 1e6

TEMPLATE = Path(__file__).with_name("page.html")
REMEDIES = {"link": "Fewer bits or fewer rounds help.", "latency": "A delay or fewer rounds help."}


def drawing(timeline: Timeline, buckets: Collection[int] = ()) -> str:
    """Draw a timeline. The boxes of `buckets` link to the element `#bucket-N`."""
    return (
        f'<svg viewBox="0 0 {LEFT + WIDTH + 32} {BOTTOM + 24}" role="img" aria-label="lanes of an iteration">'
        f"{''.join(_axis(timeline.length))}{''.join(_lanes(timeline, buckets))}</svg>"
    )


def _lanes(timeline: Timeline, buckets: Collection[int]) -> Iterator[str]:
    length = timeline.length
    for index, lane in enumerate(LANES):
        y = index * (ROW + GAP)
        yield f'<text class="lane" x="0" y="{y + 18:g}">{lane}</text>'
        yield f'<rect class="row" x="{LEFT}" y="{y:g}" width="{WIDTH}" height="{ROW}"/>'
        spans = (s for s in timeline.spans if s.lane == lane)
        yield from (_box(span, length, y, buckets) for span in merge_spans(spans, length * SMALLEST_GAP))
    end = LEFT + WIDTH * timeline.iteration / length
    yield f'<line class="end" x1="{end:.2f}" x2="{end:.2f}" y1="0" y2="{BOTTOM}"/>'


def _box(span: Activity, length: float, y: float, buckets: Collection[int]) -> str:
    x = LEFT + WIDTH * span.start / length
    width = max(WIDTH * (span.end - span.start) / length, THINNEST_BOX)
    label = span.label if span.lane != "link" else "on the link"
    bucket = f", bucket {span.bucket}" if span.bucket >= 0 else ""
    title = f"{label}{bucket}: {format_seconds(span.end - span.start)} from {format_seconds(span.start)}"
    css_class = span.label if span.label.isalpha() else ""
    box = (
        f'<rect class="box {span.lane} {css_class}" data-bucket="{span.bucket}" x="{x:.2f}" y="{y:g}" '
        f'width="{width:.2f}" height="{ROW}"><title>{escape(title)}</title></rect>'
    )
    return f'<a href="#bucket-{span.bucket}">{box}</a>' if span.bucket in buckets else box


def _axis(length: float) -> Iterator[str]:
    step = _round_step(length / TICKS)
    ticks = int(length / step) + 1 if step > 0 else 0
    for number in range(ticks):
        x = LEFT + WIDTH * number * step / length
        yield f'<line class="tick" x1="{x:.2f}" x2="{x:.2f}" y1="0" y2="{BOTTOM}"/>'
        label = format_seconds(number * step)
        yield f'<text class="tick" x="{x:.2f}" y="{BOTTOM + 16}" text-anchor="middle">{label}</text>'


def _round_step(least: float) -> float:
    """Round `least` up to 1, 2 or 5 times a power of ten."""
    if least <= 0:
        return 0.0
    power = 10.0 ** math.floor(math.log10(least))
    return next((power * times for times in (1, 2, 5) if power * times >= least), power * 10)


class Figure(NamedTuple):
    """One of the key results at the top of the page, such as the time of an iteration."""

    name: str
    value: str
    detail: str


class Advice(NamedTuple):
    """The next thing to try, and the shell command for it, if there is one."""

    action: str
    reason: str
    command: str = ""


@dataclass(frozen=True)
class PageContent:
    """The content of a page. Text between backticks is shown as code."""

    title: str
    facts: Sequence[str]
    """Lines under the title."""
    ratios: Sequence[Figure]
    advice: Advice
    predicted: Timeline
    buckets: Sequence[BucketRow]
    schedule: Sequence[tuple[str, str, str, str]] = ()
    """When and why each exchange starts and completes, from `schedule_reasons`."""
    warnings: Sequence[str] = ()
    """Limits of the predicted times."""


def ratios_to_ddp(own: Prediction, ranking: Ranking) -> Iterator[Figure]:
    """Yield the plan's time of an iteration and its time to a loss, each as a multiple of DDP's time."""
    ddp = ranking.ddp.step
    times = f"{format_seconds(own.step)} an iteration, against {format_seconds(ddp)} with DDP."
    yield Figure("Iteration", _ratio(own.step / ddp), times)
    if own.efficiency is None:
        yield Figure("Time to a loss", "not measured", "The plan may need more steps than DDP.")
    else:
        efficiency = "an extrapolated median efficiency" if own.is_extrapolated else "a median efficiency"
        detail = f"relaxc's benchmark gives {efficiency} of {own.efficiency.with_basis}."
        yield Figure("Time to a loss", _ratio(ranking.time_ratio(own)), detail)


def _ratio(fraction: float) -> str:
    return f"{fraction:.{2 if fraction >= 0.1 else 3}f} × DDP"


def advice_for(own: Prediction, ranking: Ranking) -> Advice:
    """Compare the user's plan with the best recommended plan, and say which plan to use or to try next."""
    best, margin = ranking.best, 1 + TOLERANCE
    command = f"relaxc run --spec {best.spec} -- torchrun --master-port 29500 ... train.py"
    of_one_host = _ratio(ranking.time_ratio(ranking.alone))
    note = f" One host alone is faster: {of_one_host}." if ranking.alone_is_faster else ""
    if own.efficiency is None and own.step * margin < best.time_to_loss:
        least = own.step / best.time_to_loss
        reason = f"This plan reaches a loss sooner only if its efficiency on your model is above {least:.2f}."
        return Advice(f"Compare this plan with `{best.spec}`", reason, command)
    none_faster = f"No plan that `relaxc predict` compares reaches a loss clearly sooner.{note}"
    if best is ranking.ddp and best.time_to_loss <= own.time_to_loss * margin:
        return Advice("Stay with DDP", none_faster)
    if own.time_to_loss <= best.time_to_loss * margin:
        return Advice("Keep this plan", none_faster)
    times = f"{format_seconds(best.step)} an iteration, and {_ratio(ranking.time_ratio(best))} to a loss"
    return Advice(
        f"Try `{best.spec}`", f"It is the best plan that `relaxc predict` compares, and takes {times}.{note}", command
    )


def page(report: PageContent) -> str:
    """Render a report as HTML."""
    figures = [*report.ratios, _bound(report.predicted)]
    return Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        title=escape(report.title),
        facts="".join(f"<li>{escape(fact)}</li>" for fact in report.facts),
        warnings="".join(f'<p class="warning">{escape(warning)}</p>' for warning in report.warnings),
        figures="".join("<div><h2>{}</h2><b>{}</b><p>{}</p></div>".format(*map(_text, each)) for each in figures),
        action=_text(report.advice.action),
        reason=_text(report.advice.reason),
        command=f"<pre>{escape(report.advice.command)}</pre>" if report.advice.command else "",
        summary=_table(("", "predicted"), summary(report.predicted)),
        lanes=drawing(report.predicted, [row.index for row in report.buckets]),
        buckets="".join(_bucket(row) for row in report.buckets),
        reasons=_reasons(report.schedule),
    )


def _bound(timeline: Timeline) -> Figure:
    if timeline.bound == "compute":
        return Figure("Bound by", "compute", "The training loop hardly waits for the exchange.")
    exposed = while_idle(timeline.spans, "compute")
    link, latency = (format_seconds(busy(exposed, lane)) for lane in ("link", "latency"))
    remedy = REMEDIES.get(timeline.bound, "A simpler codec helps.")
    return Figure("Bound by", timeline.bound, f"The loop waits {link} for the link and {latency} for latency. {remedy}")


def _reasons(rows: Sequence[tuple[str, ...]]) -> str:
    if not rows:
        return "<p>Each bucket of gradients is sent as soon as it is ready.</p>"
    return _table(("statement", "event", "when", "reason"), _by_statement(rows))


def _by_statement(rows: Sequence[tuple[str, ...]]) -> Iterator[tuple[str, ...]]:
    """Name each statement only in its first row."""
    for index, (statement, *cells) in enumerate(rows):
        is_repeated = index > 0 and rows[index - 1][0] == statement
        yield "" if is_repeated else f"`{statement}`", *cells


def _bucket(row: BucketRow) -> str:
    lanes = ", ".join(f"{lane} {format_seconds(seconds)}" for lane, seconds in row.lanes if seconds)
    count = len(row.parameters)
    head = (
        f"<b>bucket {row.index}</b> {escape(row.exchange)} <code>{escape(row.codec)}</code> "
        f"<span>{count} parameter{'s' if count != 1 else ''}, {row.elements:,} elements; {lanes or 'no time'}</span>"
    )
    table = _table(("parameter", "shape", "gradient ready", "weight needed"), (_parameter(p) for p in row.parameters))
    return (
        f'<details id="bucket-{row.index}" data-bucket="{row.index}"><summary>{head}</summary>'
        f"<p><code>{escape(row.statement)}</code></p>{table}</details>"
    )


def _parameter(parameter: ParameterTimes) -> tuple[str, ...]:
    ready = "never" if parameter.ready is None else f"{format_seconds(parameter.ready)} into backward"
    needed = "never" if parameter.needed is None else f"{format_seconds(parameter.needed)} into forward"
    return parameter.name, " × ".join(map(str, parameter.shape)) or "scalar", ready, needed


def _table(heads: Sequence[str], rows: Iterable[tuple[str, ...]]) -> str:
    head = "".join(f"<th>{escape(h)}</th>" for h in heads)
    body = "".join(f"<tr>{''.join(f'<td>{_text(cell)}</td>' for cell in row)}</tr>" for row in rows)
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"


def _text(text: str) -> str:
    return re.sub("`([^`]*)`", r"<code>\1</code>", escape(text))


def trace_events(timeline: Timeline) -> str:
    """Convert a timeline to the Trace Event Format: one process, with a thread for each lane."""
    return json.dumps({"traceEvents": list(_events(timeline)), "displayTimeUnit": "ms"})


def _events(timeline: Timeline) -> Iterator[dict[str, Any]]:
    yield {"ph": "M", "name": "process_name", "pid": 1, "tid": 0, "args": {"name": "predicted"}}
    for tid, lane in enumerate(LANES, 1):
        yield {"ph": "M", "name": "thread_name", "pid": 1, "tid": tid, "args": {"name": lane}}
        yield {"ph": "M", "name": "thread_sort_index", "pid": 1, "tid": tid, "args": {"sort_index": tid}}
    for span in sorted(timeline.spans, key=lambda s: s.start):
        yield {
            "ph": "X",
            "name": span.label or span.lane,
            "cat": span.lane,
            "pid": 1,
            "tid": LANES.index(span.lane) + 1,
            "ts": span.start * MICROSECONDS,
            "dur": (span.end - span.start) * MICROSECONDS,
            "args": {} if span.bucket < 0 else {"bucket": span.bucket},
        }
