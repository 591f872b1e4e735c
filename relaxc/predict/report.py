"""Formats a predicted iteration as text: a chart and a summary of its timeline, and tables of its buckets."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from relaxc.base.units import format_seconds
from relaxc.model.profile import ParameterTimes, Profile
from relaxc.plan.enums import OperationKind, Stage
from relaxc.plan.manifest import ExchangePlan, Manifest, ProgramPlan
from relaxc.plan.message_layout import EXACT
from relaxc.predict.simulator.forecast import Forecast
from relaxc.predict.simulator.timeline import LANES, Timeline, busy, clip_spans

STAGE_NAMES = {
    Stage.START: "at the start of the iteration",
    Stage.BACKWARD: "at the end of backward",
    Stage.PRE_STEP: "at the beginning of optimizer.step()",
    Stage.POST_STEP: "after the optimizer's update",
    Stage.END_OF_STEP: "at the end of optimizer.step()",
}
VERBS = {OperationKind.START: "starts", OperationKind.FINISH: "completes"}

SHADES = " ░▒▓█"
"""The characters for a column of the chart, from always idle to always busy."""
NAME_WIDTH = max(map(len, LANES))


@dataclass(frozen=True)
class BucketRow:
    """A bucket and its times in the iteration that the timeline shows."""

    index: int
    """The index of the bucket in timelines."""
    exchange: str
    """The kind of the exchange, with its topology and route."""
    codec: str
    statement: str
    parameters: tuple[ParameterTimes, ...]
    lanes: tuple[tuple[str, float], ...]
    """The seconds that the bucket keeps each lane busy."""

    @property
    def elements(self) -> int:
        return sum(math.prod(p.shape) for p in self.parameters)


def bucket_rows(manifest: Manifest, profile: Profile, forecast: Forecast, timeline: Timeline) -> list[BucketRow]:
    """The buckets of gradients in the order in which they are sent, then the buckets of programs."""
    rows = []
    for bucket in forecast.schedule.buckets:
        exchanges = [transfer.exchange for transfer in bucket.program.transfers]
        names = (_exchange_name("gradients" if bucket.holds_gradients else "", e) for e in exchanges)
        spans = [span for span in timeline.spans if span.bucket == bucket.index]
        rows.append(
            BucketRow(
                bucket.index,
                ", ".join(dict.fromkeys(names)) or "no exchange",
                ", ".join(dict.fromkeys(map(_codec_name, exchanges))),
                manifest.bodies[bucket.body].statement,
                tuple(profile.parameters[p] for p in bucket.parameters),
                tuple((lane, busy(spans, lane)) for lane in LANES),
            )
        )
    return rows


def _exchange_name(quantity: str, exchange: ExchangePlan) -> str:
    over = f" over {exchange.topology[0]}" if exchange.topology is not None else ""
    route = f", route {exchange.route}" if exchange.route != "all" else ""
    return f"{exchange.kind}{over}{' of ' + quantity if quantity else ''}{route}"


def _codec_name(exchange: ExchangePlan) -> str:
    return "none" if exchange.codec is None or exchange.codec.layout == EXACT else exchange.codec.text


def schedule_reasons(manifest: Manifest) -> list[tuple[str, str, str, str]]:
    """Return the statement, the event, its stage and the reason for each start and end of an exchange in a program."""
    reasons = ((b.statement, *reason) for b in manifest.bodies if b.program for reason in _reasons(b.program))
    return list(dict.fromkeys(reasons))


def _reasons(program: ProgramPlan) -> Iterator[tuple[str, str, str]]:
    for path in program.paths:
        for stage, operations in path.stages.items():
            for operation in operations:
                if operation.kind in VERBS and operation.why:
                    event = f"the {program.transfers[operation.number].exchange.kind} {VERBS[operation.kind]}"
                    yield event, "during backward" if operation.is_early else STAGE_NAMES[stage], operation.why


def chart(timeline: Timeline, width: int = 64) -> str:
    """Draw a line for each lane with `width` columns over the length of the timeline, and a time axis."""
    lines = [f"  {lane:<{NAME_WIDTH}} │{_row(timeline, lane, width)}│" for lane in LANES]
    end = format_seconds(timeline.length)
    axis = f"  {'':<{NAME_WIDTH}} 0{end:>{width}}"
    return "\n".join([*lines, axis]) + "\n"


def _row(timeline: Timeline, lane: str, width: int) -> str:
    column = timeline.length / width
    columns = clip_spans(timeline.spans, [(index * column, (index + 1) * column) for index in range(width)])
    return "".join(SHADES[_shade(busy(spans, lane) / column if spans else 0.0)] for spans in columns)


def _shade(fraction: float) -> int:
    """The index of the shade. Only an idle column is blank."""
    return 0 if fraction <= 0 else max(1, min(len(SHADES) - 1, round(fraction * (len(SHADES) - 1))))


def summary(timeline: Timeline) -> Iterator[tuple[str, str]]:
    """Yield the rows of a table: names and times."""
    yield "iteration", format_seconds(timeline.iteration)
    yield "without an exchange", format_seconds(timeline.alone)
    fraction = timeline.exposed / (timeline.iteration or 1)
    yield "exposed", f"{format_seconds(timeline.exposed)} ({fraction:.0%} of the iteration)"
    for lane in LANES:
        yield lane if lane == "latency" else f"{lane} busy", format_seconds(busy(timeline.spans, lane))
    yield "bound by", timeline.bound
