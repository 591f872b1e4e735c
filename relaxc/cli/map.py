"""`relaxc map`: predicts the best plan for each bandwidth and delay, and can measure it on emulated hosts."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from relaxc import pipeline
from relaxc.cli import predict as prediction
from relaxc.cli.hosts import MAX_HOSTS
from relaxc.cli.predict import Cores, Model, Sample
from relaxc.cli.suggest import source_of
from relaxc.errors import UsageError

if TYPE_CHECKING:
    from relaxc.hosts.hosts import Link
    from relaxc.manifest import Manifest
    from relaxc.planner.profile.profile import Profile
    from relaxc.planner.search.plan_map import Cell

DDP = 0
"""The position of `relax gradients`, which exchanges what DistributedDataParallel does."""
COMPARED = 4
"""How many plans are measured on each network besides DistributedDataParallel: those that should be the fastest."""
MIN_TIMED_ITERATIONS = 4
"""The smallest number of iterations in one measurement."""


class Measured(NamedTuple):
    """The seconds of an iteration with one plan on emulated hosts."""

    name: str
    measured: float
    predicted: float
    is_recommended: bool


def map_(
    model: Model = None,
    sample: Sample = None,
    workers: Annotated[int, typer.Option(min=2, help="the number of workers, each on its own node")] = 2,
    measure: Annotated[
        list[str] | None,
        typer.Option(metavar="TEXT", help='also measure on emulated hosts: "200Mbps, 25ms"; repeatable'),
    ] = None,
    cores: Cores = None,
) -> None:
    """Show the best plan for your model by bandwidth and delay, with its time and its ratio to DistributedDataParallel.

    The times are predicted. --measure runs the model on up to 4 emulated hosts, and shows the error of the prediction.
    These hosts share the cores of this machine, so --cores applies to the map only.
    """
    from relaxc.hosts.hosts import Link
    from relaxc.planner.cost.network import LinearCost, Network
    from relaxc.planner.search.choose import cores_of
    from relaxc.planner.search.plan_map import plan_map

    if model is None or sample is None:
        raise UsageError("a map is for a model: give --model and --sample")
    if measure and workers > MAX_HOSTS:
        raise UsageError(f"--measure emulates at most {MAX_HOSTS} hosts, not {workers}")
    links = [Link.parse(text) for text in measure or ()]
    profile = prediction.profile_of(model, sample)
    plans = _plans(workers)
    worker_cores = cores_of(Network(LinearCost(0.0, 0.0)), cores)
    _print_map(plan_map(list(plans.values()), profile, workers, worker_cores), list(plans))
    for text, link in zip(measure or (), links, strict=True):
        _print_measured(text, measure_plans(text, link, profile, workers, (model, sample)))


def _plans(workers: int) -> dict[str, Manifest]:
    """The plans that `relaxc tune` suggests, except asynchronous ones, which never wait, on any network."""
    from relaxc.planner.search.suggestions import SUGGESTIONS
    from relaxc.schedule.control_flow import ASYNC

    manifests = {each.spec: pipeline.manifest_of(source_of(each), {}, each.spec, workers) for each in SUGGESTIONS}
    return {name: m for name, m in manifests.items() if all(body.staleness != ASYNC for body in m.bodies)}


def _print_map(rows: Sequence[Sequence[Cell]], names: Sequence[str]) -> None:
    """Print a row for each delay. `names` are those of the plans."""
    from rich.table import Table

    from relaxc.planner.search.table import LETTERS
    from relaxc.units import format_rate, format_seconds

    letters = dict(zip(sorted({cell.best for row in rows for cell in row}), LETTERS, strict=False))
    table = Table(box=None, padding=(0, 2), pad_edge=False)
    table.add_column("delay", justify="right")
    for cell in rows[0]:
        table.add_column(format_rate(cell.bandwidth), justify="right", no_wrap=True)
    for row in rows:
        cells = [f"{letters[cell.best]} {format_seconds(cell.seconds[cell.best])} {_ratio(cell):.2f}" for cell in row]
        table.add_row(format_seconds(row[0].delay), *cells)
    out = prediction.console()
    out.print(table)
    out.print("\nthe best plan, its predicted iteration, and the ratio to DistributedDataParallel:")
    for best, letter in letters.items():
        out.print(f"  {letter}  {names[best]}")


def _ratio(cell: Cell) -> float:
    return cell.seconds[cell.best] / cell.seconds[DDP]


def measure_plans(text: str, link: Link, profile: Profile, workers: int, options: tuple[str, str]) -> list[Measured]:
    """Measure DistributedDataParallel and the plans that should be the fastest on one network.

    `text` describes `link`. `options` are the texts of --model and --sample.
    """
    from relaxc.planner.cost.network_text import parse_network
    from relaxc.planner.predict.forecast import simulated_iterations, slowest
    from relaxc.planner.search.suggestions import recommended

    network, plans = parse_network(text), _plans(workers)
    cores = max(1, len(os.sched_getaffinity(0)) // workers)

    def predict(profile: Profile) -> list[float]:
        return [slowest(manifest, profile, network, workers, cores).iteration for manifest in plans.values()]

    predicted = predict(profile)
    best = recommended(predicted)
    fastest = sorted(range(1, len(plans)), key=predicted.__getitem__)[:COMPARED]
    compared = [DDP, *sorted({best, *fastest} - {DDP})]
    names = list(plans)
    periods = [simulated_iterations(manifest, workers).counted for manifest in plans.values()]
    runs = [(None, 1), ("", 1), *((names[n], periods[n]) for n in compared[1:])]
    alone, *measured = run_on_hosts(link, runs, workers, options)
    predicted = predict(profile.scaled_to(alone))  # the hosts share the cores of this machine
    return [Measured(names[n], seconds, predicted[n], n == best) for n, seconds in zip(compared, measured, strict=True)]


def run_on_hosts(
    link: Link, runs: Sequence[tuple[str | None, int]], workers: int, options: tuple[str, str]
) -> list[float]:
    """Train on emulated hosts, and return the seconds of an iteration for each run.

    Each run is a pair of a plan and its period in iterations. The plan is a spec, the folder of a compiled plan, "" for
    DistributedDataParallel, or None for no exchange.
    """
    from relaxc.demo.session import WorkerFailed, lines, start_worker
    from relaxc.hosts.hosts import Unavailable, linked_hosts

    turns = json.dumps([(plan, max(MIN_TIMED_ITERATIONS, period)) for plan, period in runs])
    command = [sys.executable, "-m", "relaxc.cli.map_worker", *options, turns]
    try:
        with linked_hosts(workers, link) as emulated:
            port = emulated.free_port()
            *_, last = lines([start_worker(emulated, rank, port, command) for rank in range(workers)])
    except Unavailable as error:
        raise UsageError(f"this machine can't emulate hosts: {error}") from error
    except WorkerFailed as error:
        raise UsageError(f"measuring failed: {error}") from error
    seconds: list[float] = json.loads(last)
    return seconds


def _print_measured(network: str, rows: Sequence[Measured]) -> None:
    """Print the plans from the fastest to the slowest."""
    from rich.table import Table

    from relaxc.units import format_seconds

    table = Table(box=None, padding=(0, 2), pad_edge=False)
    for column in ("", network, "measured", "of DDP", "predicted", "error"):
        table.add_column(column, justify="left" if column in ("", network) else "right")
    of_ddp = rows[DDP].measured
    for name, measured, predicted, is_recommended in sorted(rows, key=lambda row: row.measured):
        table.add_row(
            "->" if is_recommended else "", "DistributedDataParallel" if name == rows[DDP].name else name,
            format_seconds(measured), f"{measured / of_ddp:.2f}",
            format_seconds(predicted), f"{100 * (predicted / measured - 1):+.0f} %",
        )  # fmt: skip
    out = prediction.console()
    out.print()
    out.print(table)
