"""Prints the ranking of `relaxc tune`, and explains its pick."""

from __future__ import annotations

import math
import shlex
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from rich.table import Table

from relaxc.cli.predict import console
from relaxc.cli.spec_commands import text_of
from relaxc.compiler.check.rewrite import with_settings
from relaxc.compiler.spec import library
from relaxc.planner.search.measurements import DDP
from relaxc.planner.search.ranking import MIN_GAIN, Ranking, Row, Times, one_worker
from relaxc.units import format_seconds

if TYPE_CHECKING:
    from relaxc.planner.search.candidates import Candidate, Target
    from relaxc.planner.search.efficiency import Conditions, Efficiency

ONE_WORKER = "one worker alone"
TEXT_WIDTH = 100
FAR_FACTOR = 2
"""A run lies outside of the measurements if its steps or its workers differ from them by this factor or more."""


def print_ranking(ranking: Ranking, target: Target) -> None:
    """Print a row for each plan, for DDP and for one worker alone, then the pick and the origin of the efficiencies."""
    alone = one_worker(target)
    entries: list[Times] = [*ranking.rows, *[ranking.ddp] * ranking.rows[0].is_rerouted, alone]
    entries.sort(key=lambda each: (each.efficiency is None and each is not ranking.pick, each.seconds))
    lines = [["->" if each is ranking.pick else "", _name(each), *_figures(each, target)] for each in entries]
    _print_table(["", "plan", "time", "range", "iteration", "efficiency", "bytes"], lines)
    _print_paragraph(_verdict(ranking, alone))
    print(f"The pick, as an argument for other commands: {shlex.quote(_as_argument(ranking.pick.routed))}\n")
    _print_paragraph([
        f"Times are for the loss that DDP reaches in {target.steps:,} steps (--steps). Bytes are a share of DDP's.",
        *_origin(entries, ranking.pick, target),
    ])  # fmt: skip


def _as_argument(candidate: Candidate) -> str:
    """Return the candidate's name if it is a spec of the library, or else its text without comment lines."""
    text = with_settings(candidate.source, candidate.settings)
    lines = [line for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#")]
    return next((name for name in library.specs() if text_of(name) == text), "\n".join(lines))


def _name(entry: Times) -> str:
    if not isinstance(entry, Row):
        return ONE_WORKER
    marks = ["best route" if entry.is_rerouted else "DDP"] * (entry.name == DDP) + ["your spec"] * entry.candidate.own
    return f"{entry.name} ({', '.join(marks)})" if marks else entry.name


def _quoted(entry: Times) -> str:
    return f"`{entry.name}`" if isinstance(entry, Row) else ONE_WORKER


def _figures(entry: Times, target: Target) -> list[str]:
    local_size = target.network.per_machine
    size, is_limit = entry.routed.sent_bytes(target.profile, local_size) if isinstance(entry, Row) else (0, False)
    share = f"{'< ' if is_limit else ''}{100 * size / target.ddp_bytes:.3g} %"
    if (known := entry.efficiency) is None:
        return ["", "", format_seconds(entry.iteration), "not measured", share]
    mean, shortest, longest = (_duration(s * target.steps) for s in (entry.seconds, entry.shortest, entry.longest))
    efficiency = _range(f"{known.low:.2f}", f"{known.high:.2f}")
    return [mean, _range(shortest, longest), format_seconds(entry.iteration), efficiency, share]


def _range(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"


def _duration(seconds: float) -> str:
    if math.isinf(seconds):
        return "never"
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 3 * length:
            return f"{seconds / length:,.1f} {unit}"
    return format_seconds(seconds)


def _verdict(ranking: Ranking, alone: Times) -> Iterator[str]:
    """Name the pick, and say if one worker alone is faster, or if the pick has no measured efficiency."""
    pick, ddp = ranking.pick, ranking.ddp
    if ranking.loses_to(alone):
        yield f"One machine alone is fastest: one worker needs {alone.seconds / pick.seconds:.2f} of the pick's time."
    if pick.efficiency is None:
        yield f"The pick is `{pick.name}`, your spec. Its efficiency was not measured, and is assumed to be 1."
        rival = min((each for each in (*ranking.rows, alone) if each.efficiency), key=lambda each: each.seconds)
        if (least := pick.iteration / rival.seconds) < 1:
            yield f"If it is below {least:.2f} on your model, {_quoted(rival)} is faster."
    elif pick is ddp:
        yield f"For several workers the pick is `{DDP}`: stay with DDP."
    else:
        name = f"`{pick.name}`{' on another route' * (pick.name == DDP)}"
        yield f"For several workers the pick is {name}, with {pick.seconds / ddp.seconds:.2f} of DDP's time."
    yield f"The arrow marks the most exact plan that no rival beats by {MIN_GAIN:.0%} at the rival's lowest efficiency."


def _origin(entries: Sequence[Times], pick: Row, target: Target) -> Iterator[str]:
    """Say where the efficiencies were measured: first for most plans, then for the exceptions."""
    groups: dict[str, list[Times]] = {}
    for each in entries:
        if each.efficiency is not None:
            groups.setdefault(_conditions(each.efficiency), []).append(each)
    if not groups:
        return
    usual, *others = sorted(groups, key=lambda text: -len(groups[text]))
    tasks = "; ".join(f"{name} is {text}" for name, text in target.efficiencies.tasks.items())
    yield f"Efficiency is the steps that DDP needs for a loss, divided by the plan's steps. It was measured on {usual}."
    for text in others:
        names = dict.fromkeys(map(_quoted, groups[text]))
        yield f"For {' and '.join(names)} it was measured on {text}."
    yield f"The tasks are small: {tasks}. Other steps, workers or data may be measured on only one of them."
    yield from _differences(
        [each.efficiency.conditions for each in (groups[usual][0], pick) if each.efficiency], target
    )
    alone = next(each for each in entries if not isinstance(each, Row)).efficiency
    if alone is not None and alone.conditions.workers != target.workers:
        yield f"The efficiency of {ONE_WORKER} is scaled from {alone.conditions.workers} to {target.workers} workers."


def _conditions(efficiency: Efficiency) -> str:
    steps, workers, data, network = efficiency.conditions
    link = f", over an emulated link of {network}" if network else ""
    return f"{', '.join(efficiency.tasks)} with {steps:,} steps, {workers} workers and {data} data{link}"


def _differences(measured: Sequence[Conditions], target: Target) -> Iterator[str]:
    """Say how the run differs from all of the measurements."""
    counts = {
        "steps": (target.steps, [each.steps for each in measured]),
        "workers": (target.workers, [each.workers for each in measured]),
    }
    far = [
        f"{own:,} {name}"
        for name, (own, others) in counts.items()
        if any(max(own, other) >= FAR_FACTOR * min(own, other) for other in others)
    ]
    far += ["divided data"] * (target.divided_data and any(each.data != "divided" for each in measured))
    if far:
        yield f"Your run, with {' and '.join(far)}, lies outside of the measurements: compare the best plans on it."


def _print_table(header: Sequence[str], lines: Iterable[Sequence[str]]) -> None:
    """Print a table and an empty line. The first two columns, the arrow and the name, are aligned to the left."""
    table = Table(box=None, padding=(0, 1), pad_edge=False)
    for number, name in enumerate(header):
        table.add_column(name, justify="left" if number < 2 else "right", no_wrap=number != 1)
    for line in lines:
        table.add_row(*line)
    console().print(table)
    console().print()


def _print_paragraph(sentences: Iterable[str]) -> None:
    out = console()
    out.print(textwrap.fill(" ".join(sentences), min(TEXT_WIDTH, out.width), break_on_hyphens=False) + "\n")
