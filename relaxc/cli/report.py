"""Shows the prediction of `relaxc explain`: as text, as a page and as a trace."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from rich.table import Table

from relaxc import pipeline
from relaxc.cli import predict as prediction
from relaxc.planner import ladder
from relaxc.planner.cost.network_text import describe_network
from relaxc.planner.ladder import Choice, Rung, Target
from relaxc.planner.predict.forecast import Forecast
from relaxc.planner.report.buckets import bucket_rows, schedule_reasons
from relaxc.planner.report.chart import chart, summary
from relaxc.planner.report.page import Advice, Figure, PageContent, page, trace_events
from relaxc.planner.search import measurements
from relaxc.units import format_seconds

if TYPE_CHECKING:
    from relaxc.compiler.analysis.typecheck import CheckedProgram


def explain_iteration(
    name: str, program: CheckedProgram, target: Target, html: Path | None, trace: Path | None
) -> None:
    """Print the predicted iteration of a program, and write it as a page to `html` and as a trace to `trace`.

    Raises:
        UsageError: A file can't be written.
        ModelError: RX04, if the spec does not fit the model.
    """
    manifest = pipeline.to_manifest(program, name)
    forecast = Forecast(manifest, target.profile, target.workers, target.network.per_machine)
    timeline, setting = forecast.over(target.network), _setting(target, forecast.schedule.workers)
    files = [] if trace is None else [(trace, trace_events(timeline))]
    if html is not None:
        own = ladder.predict_rung(measurements.shipped().name_of(program.spec), manifest, target)
        own, choice, profile = replace(own, step=timeline.iteration), ladder.choose(target), target.profile
        source = "estimated" if profile.estimated else "measured"
        content = PageContent(
            name, [f"Predicted for {setting}. The model's times are {source} on {profile.device}."],
            list(_ratios_to_ddp(own, choice)), _advice(own, choice), timeline,
            bucket_rows(manifest, profile, forecast, timeline), schedule_reasons(manifest), prediction.notes(profile),
        )  # fmt: skip
        files.append((html, page(content)))
    prediction.write(*files)
    table, out = Table.grid(padding=(0, 2)), prediction.console()
    for row in summary(timeline):
        table.add_row(*row)
    out.print(f"\npredicted: {setting}", table, sep="\n")
    out.print(chart(timeline), end="")
    if html is not None:
        print(f"{html}: written")
    if trace is not None:
        print(f"{trace}: open it in Perfetto (ui.perfetto.dev) or chrome://tracing")


def _setting(target: Target, planned_workers: int) -> str:
    shards = f" of {target.profile.shards} shards" if target.profile.shards > 1 else ""
    nodes = f", whose {planned_workers} nodes act as one worker each," if planned_workers < target.workers else ""
    return f"{target.workers} workers{shards}{nodes} over {describe_network(target.network)}"


def _ratios_to_ddp(own: Rung, choice: Choice) -> Iterator[Figure]:
    """Yield the plan's time of an iteration and its time to a loss, each as a multiple of DDP's time."""
    ddp = choice.rungs[0].step
    times = f"{format_seconds(own.step)} an iteration, against {format_seconds(ddp)} with DDP."
    yield Figure("Iteration", _ratio(own.step / ddp), times)
    if own.efficiency is None:
        yield Figure("Time to a loss", "not measured", "The plan may need more steps than DDP.")
    else:
        detail = f"The efficiency was {own.efficiency} on small tasks, and the low end counts."
        yield Figure("Time to a loss", _ratio(choice.of_ddp(own)), detail)


def _ratio(share: float) -> str:
    return f"{share:.{2 if share >= 0.1 else 3}f} × DDP"


def _advice(own: Rung, choice: Choice) -> Advice:
    """Compare the user's plan with the choice of `relaxc tune`, and say which plan to use or to try next."""
    best, margin = choice.best, 1 + ladder.shipped().tolerance
    command = f"relaxc run {best.option} -- torchrun ... train.py"
    note = f" One machine alone is faster: {_ratio(choice.of_ddp(choice.alone))}." if choice.alone_is_faster else ""
    if own.efficiency is None and own.step * margin < best.time_to_loss:
        least = own.step / best.time_to_loss
        reason = f"This plan reaches a loss sooner only if its efficiency on your model is above {least:.2f}."
        return Advice(f"Compare this plan with `{best.spec}`", reason, command)
    none_faster = f"No plan that `relaxc tune` compares reaches a loss clearly sooner.{note}"
    if best is choice.rungs[0] and best.time_to_loss <= own.time_to_loss * margin:
        return Advice("Stay with DDP", none_faster)
    if own.time_to_loss <= best.time_to_loss * margin:
        return Advice("Keep this plan", none_faster)
    times = f"{format_seconds(best.step)} an iteration, and {_ratio(choice.of_ddp(best))} to a loss"
    return Advice(f"Try `{best.spec}`", f"It is the choice of `relaxc tune`, and takes {times}.{note}", command)
