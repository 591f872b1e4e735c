"""The report as one HTML page without dependencies, and the timeline as a trace file for Chrome and Perfetto."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from string import Template
from typing import Any, NamedTuple

from relaxc.planner.profile.profile import ParameterTimes
from relaxc.planner.report.buckets import BucketRow
from relaxc.planner.report.chart import summary
from relaxc.planner.report.svg import drawing
from relaxc.schedule.timeline import LANES, Timeline, busy, while_idle
from relaxc.units import format_seconds

TEMPLATE = Path(__file__).with_name("page.html")
REMEDIES = {"link": "Fewer bits or fewer rounds help.", "latency": "A delay or fewer rounds help."}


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
        lanes=drawing(report.predicted, [row.number for row in report.buckets]),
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
    for number, (statement, *cells) in enumerate(rows):
        yield "" if number and rows[number - 1][0] == statement else f"`{statement}`", *cells


def _bucket(row: BucketRow) -> str:
    lanes = ", ".join(f"{lane} {format_seconds(seconds)}" for lane, seconds in row.lanes if seconds)
    count = len(row.parameters)
    head = (
        f"<b>bucket {row.number}</b> {escape(row.exchange)} <code>{escape(row.codec)}</code> "
        f"<span>{count} parameter{'s' if count != 1 else ''}, {row.elements:,} elements; {lanes or 'no time'}</span>"
    )
    table = _table(("parameter", "shape", "gradient ready", "weight needed"), (_parameter(p) for p in row.parameters))
    return (
        f'<details id="bucket-{row.number}" data-bucket="{row.number}"><summary>{head}</summary>'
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


MICROSECONDS = 1e6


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
            "ph": "X", "name": span.label or span.lane, "cat": span.lane, "pid": 1, "tid": LANES.index(span.lane) + 1,
            "ts": span.start * MICROSECONDS, "dur": (span.end - span.start) * MICROSECONDS,
            "args": {} if span.bucket < 0 else {"bucket": span.bucket},
        }  # fmt: skip
