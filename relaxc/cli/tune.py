"""`relaxc tune`: predicts variants of a spec, and ranks them for this network and for others.

Without a spec, it compares plans of all kinds (suggest.py).
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from relaxc import pipeline
from relaxc.cli import predict as prediction
from relaxc.cli import spec_commands
from relaxc.cli.predict import Cores, Model, NetworkText, Sample, Shards, Workers
from relaxc.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from relaxc.manifest import Manifest
    from relaxc.planner.cost.network import Network
    from relaxc.planner.profile.profile import Profile
    from relaxc.planner.search.ranking import Candidate, Candidates, Map, Ranked
    from relaxc.planner.search.variants import Variant

MAX_ROWS = 20
"""Rows of the table of variants."""


def tune(
    spec: Annotated[
        str | None,
        typer.Argument(metavar="SPEC", help=f"{spec_commands.SPEC_HELP}; default: compare plans of all kinds"),
    ] = None,
    model: Model = None,
    sample: Sample = None,
    network: NetworkText = None,
    workers: Workers = None,
    shards: Shards = 1,
    grid: Annotated[
        list[str] | None, typer.Option(metavar="NAME=V1,V2", help="values to try for a param or a clause; repeatable")
    ] = None,
    settings: Annotated[
        list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help=spec_commands.SET_HELP)
    ] = None,
    output: Annotated[Path | None, typer.Option("-o", "--output", metavar="FILE.svg", help="a plot of the map")] = None,
    quick: Annotated[bool, typer.Option("--quick", help="rank for this network only, without a map of others")] = False,
    cores: Cores = None,
) -> None:
    """Predict the variants of a spec, rank them, and show which one is fastest on which networks.

    Without a spec, compare plans of all kinds: exchanged gradients or weights, in each iteration or rarely, with or
    without waiting.
    """
    from relaxc.planner.search.choose import cores_of

    if model is None or sample is None:
        raise UsageError("tune predicts for a model: give --model and --sample")
    if output is not None and (quick or output.suffix != ".svg"):
        raise UsageError("-o takes the map as FILE.svg, and --quick makes no map")
    if spec is None:
        if grid or settings or output is not None:
            raise UsageError("--grid, --set and -o are for the variants of one spec: name it")
        _suggest(partial(prediction.profile_of, model, sample, shards), network, workers, cores)
        return
    variants, link, profile, count = _candidates(
        spec, settings, grid, network, workers, partial(prediction.profile_of, model, sample, shards), cores
    )  # fmt: skip
    for note in prediction.notes(profile):
        typer.echo(f"note: {note}")
    worker_cores = cores_of(link, cores)
    ranking = _rank(variants.valid, profile, link, count, worker_cores)
    _print_ranking(ranking, variants)
    _propose_fewer_rounds(ranking[0].timeline.iteration, profile, link, count, worker_cores)
    if not quick:
        best = _map_networks(variants.valid, profile, link, count, worker_cores)
        _print_map(best, variants.valid, link)
        if output is not None:
            from relaxc.planner.search.table import svg_map

            prediction.write((output, svg_map(best, variants.valid, f"{spec}, {count} workers")))
            typer.echo(f"{output}: the map")


def _suggest(measure: Callable[[], Profile], network: str | None, workers: int | None, cores: int | None) -> None:
    from relaxc.cli.suggest import suggest
    from relaxc.planner.search.choose import cores_of

    link = prediction.network_of(network, None)
    count = prediction.workers_of(workers, link)
    profile = measure()
    for note in prediction.notes(profile):
        typer.echo(f"note: {note}")
    suggest(profile, link, count, cores_of(link, cores))


def _candidates(
    spec: str, settings: list[str] | None, grid: list[str] | None, network: str | None, workers: int | None,
    measure: Callable[[], Profile], cores: int | None,
) -> tuple[Candidates, Network, Profile, int]:  # fmt: skip
    """The variants that work, the network, the measured model and the number of workers."""
    from relaxc.planner.search.choose import has_open_codec
    from relaxc.planner.search.ranking import candidates
    from relaxc.planner.search.variants import parse_grid, variants

    source, values = spec_commands.read_spec(spec), spec_commands.settings_of(settings)
    profile = None
    if has_open_codec(source):
        profile = measure()
        source = prediction.resolved(source, values, profile, network, [] if workers is None else [workers], cores)
    program, errors = spec_commands.attempt(partial(spec_commands.check_spec, source, values))
    if program is None:
        spec_commands.show(errors)
        raise typer.Exit(spec_commands.WRONG_SPEC)
    link = prediction.network_of(network, program.spec.cluster)
    count = prediction.workers_of(workers, link)
    result = candidates(variants(source, values, parse_grid(grid or ())), partial(_manifest, Path(spec).stem, count))
    if not result.valid:
        raise UsageError(f"no variant is possible: {result.refused[0][1]}")
    return result, link, profile or measure(), count


def _manifest(name: str, workers: int, variant: Variant) -> Manifest:
    return pipeline.manifest_of(variant.source, variant.settings, name, workers)


def _rank(variants: Sequence[Candidate], profile: Profile, link: Network, workers: int, cores: int) -> list[Ranked]:
    """The variants by predicted time. A progress bar shows how many are done."""
    from rich.progress import Progress

    from relaxc.planner.search.ranking import ranked

    with Progress(console=prediction.console(), transient=True) as progress:
        task = progress.add_task("variants", total=len(variants))
        return ranked(variants, profile, link, workers, cores, lambda: progress.advance(task))


def _map_networks(variants: Sequence[Candidate], profile: Profile, link: Network, workers: int, cores: int) -> Map:
    """The fastest variant for each of many bandwidths and latencies."""
    from rich.progress import Progress

    from relaxc.planner.search.ranking import BANDWIDTHS, LATENCIES, network_map

    with Progress(console=prediction.console(), transient=True) as progress:
        task = progress.add_task("networks", total=len(BANDWIDTHS) * len(LATENCIES))
        return network_map(variants, profile, link, workers, cores, on_progress=lambda: progress.advance(task))


def _print_ranking(ranking: Sequence[Ranked], variants: Candidates) -> None:
    from rich.table import Table

    from relaxc.planner.search.ranking import best
    from relaxc.units import format_seconds

    recommended = best({each.candidate.order: each.timeline.iteration for each in ranking})
    table = Table(box=None, padding=(0, 2), pad_edge=False)
    for name in ("", "variant", "iteration", "exposed", "bound by", "staleness"):
        table.add_column(
            name, no_wrap=name != "variant", justify="right" if name in ("iteration", "exposed") else "left"
        )
    for each in ranking[:MAX_ROWS]:
        timeline = each.timeline
        table.add_row(
            "->" if each.candidate.order == recommended else "", each.candidate.variant.name,
            format_seconds(timeline.iteration), format_seconds(timeline.exposed), timeline.bound,
            each.candidate.staleness,
        )  # fmt: skip
    out = prediction.console()
    out.print(table)
    if len(ranking) > MAX_ROWS:
        out.print(f"and {len(ranking) - MAX_ROWS} slower ones")
    if variants.refused:
        variant, why = variants.refused[0]
        out.print(f"{len(variants.refused)} variants are not possible, such as {variant.name}: {why}")
    has_delays = any(dict(each.candidate.variant.values).get("delay", "0") != "0" for each in ranking)
    if has_delays and len(ranking[0].candidate.manifest.bodies) > 1:
        out.print("a delay pays only if all statements have one: others would wait for the delayed exchanges")
    if next(each for each in ranking if each.candidate.order == recommended).candidate.variant.plain:
        out.print("no compression is best here: variants with compression are slower, or less than 2 % faster")


FEWER_ROUNDS = ("relax weights { every = 8 }", "relax updates { every = 50, compress = 4bit }")
"""From the least to the most relaxed."""
WORTHWHILE = 0.9
"""A spec in FEWER_ROUNDS is suggested only if it takes at most this fraction of the fastest variant's time."""


def _propose_fewer_rounds(fastest: float, profile: Profile, link: Network, workers: int, cores: int) -> None:
    """Say if a plan that exchanges in few iterations is faster than all variants, which take `fastest` seconds."""
    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.predict.forecast import slowest
    from relaxc.units import format_seconds

    for text in FEWER_ROUNDS:
        manifest = pipeline.manifest_of(Source("fewer rounds", text), {}, "fewer rounds", workers)
        if (seconds := slowest(manifest, profile, link, workers, cores).iteration) <= WORTHWHILE * fastest:
            prediction.console().print(
                f"fewer rounds are faster than all variants: `{text}` takes {format_seconds(seconds)}, "
                "but it changes training more"
            )


def _print_map(best: Map, variants: Sequence[Candidate], link: Network) -> None:
    from relaxc.planner.search.table import crossovers, text_map
    from relaxc.units import format_seconds

    out = prediction.console()
    out.print("\nthe best variant for each network:")
    out.print(text_map(best, variants), end="")
    nearest = min(range(len(best.latencies)), key=lambda n: abs(best.latencies[n] - link.link.fixed))
    out.print(f"\nat a latency of {format_seconds(best.latencies[nearest])}:")
    for line in crossovers(best, variants, nearest):
        out.print(f"  {line}")
