"""`relaxc tune`: ranks plans by their time to a loss, for one network or for a map of networks."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from relaxc.cli import predict as prediction
from relaxc.cli import spec_commands
from relaxc.cli.predict import Cores, Model, NetworkText, Sample, Shards, Workers
from relaxc.compiler.check.rewrite import open_codecs
from relaxc.compiler.syntax.parser import parse
from relaxc.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.search.candidates import Candidate, Target

T = TypeVar("T")


def tune(
    spec: Annotated[
        str | None,
        typer.Argument(metavar="SPEC", help=f"{spec_commands.SPEC_HELP}; default: compare plans of all kinds"),
    ] = None,
    model: Model = None,
    sample: Sample = None,
    network: NetworkText = None,
    workers: Workers = None,
    steps: Annotated[
        int | None, typer.Option(min=1, help="the steps of your run with DistributedDataParallel", show_default="1000")
    ] = None,
    divided_data: Annotated[bool, typer.Option("--divided-data", help="each worker has another kind of data")] = False,
    shards: Shards = 1,
    grid: Annotated[
        list[str] | None, typer.Option(metavar="NAME=V1,V2", help="values to try for a param or a clause; repeatable")
    ] = None,
    settings: Annotated[
        list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help=spec_commands.SET_HELP)
    ] = None,
    map_: Annotated[bool, typer.Option("--map", help="show the pick for each bandwidth and latency")] = False,
    measure: Annotated[bool, typer.Option("--measure", help="also time the best plans on emulated hosts")] = False,
    cores: Cores = None,
) -> None:
    """Rank plans by the time in which they reach the loss of DistributedDataParallel, and pick one.

    The time is the predicted iteration for your model and network, divided by the efficiency that was measured on small
    tasks. With a spec, compare its variants. Without a spec, compare plans of all kinds.
    """
    from relaxc.cli import tune_measure, tune_output
    from relaxc.planner.cost.network import LinearCost, Network
    from relaxc.planner.search.candidates import DEFAULT_STEPS, Target
    from relaxc.planner.search.choose import cluster_of, cores_of
    from relaxc.planner.search.ranking import rank
    from relaxc.planner.search.suggestions import suggestions
    from relaxc.planner.search.variants import parse_grid

    if model is None or sample is None:
        raise UsageError("tune predicts for a model: give --model and --sample")
    if spec is None and (grid or settings):
        raise UsageError("--grid and --set are for the variants of one spec: name it")
    source = None if spec is None else spec_commands.read_spec(spec)
    values, axes = spec_commands.settings_of(settings), parse_grid(grid or ())
    declared = None if source is None else _or_exit(partial(cluster_of, source, values))
    has_auto = source is not None and bool(open_codecs(parse(source)))  # the choice of a codec needs a network
    only_map = map_ and network is None and declared is None and not has_auto
    link = Network(LinearCost(0.0, 0.0)) if only_map else prediction.network_of(network, declared)
    count = prediction.workers_of(workers, link)
    if count < 2:
        raise UsageError("tune compares plans for several workers: give --workers 2 or more")
    emulated = tune_measure.emulated_link(network, count, shards) if measure else None
    profile = prediction.profile_of(model, sample, shards)
    target = Target(profile, link, count, cores_of(link, cores), steps or DEFAULT_STEPS, divided_data)
    candidates = suggestions(target) if source is None else _or_exit(partial(_variants, source, values, axes, target))
    for note in prediction.notes(profile):
        typer.echo(f"note: {note}")
    if not only_map:
        tune_output.print_ranking(rank(candidates, target), target)
    if map_:
        tune_output.print_map(candidates, target)
    if emulated is not None:
        tune_output.print_measured(tune_measure.measure_plans(candidates, target, emulated, (model, sample)))


def _variants(
    source: Source, settings: Mapping[str, str], grid: Mapping[str, Sequence[str]], target: Target
) -> Sequence[Candidate]:
    """Compile the variants of a spec. Print the choices for `compress = auto`, and why a variant was refused."""
    from relaxc.planner.search.choose import choose, describe_codecs
    from relaxc.planner.search.variants import variants

    if open_codecs(parse(source)):
        selection = choose(source, settings, source.name, target)
        for ranking in selection.codecs:
            typer.echo(describe_codecs(ranking))
        source = selection.best.candidate.source
    found = variants(source, settings, grid, target.workers)
    if found.refused:
        name, reason = next(iter(found.refused.items()))
        typer.echo(f"note: not possible: {len(found.refused)} of the variants, such as {name}: {reason}")
    return found.candidates


def _or_exit(work: Callable[[], T]) -> T:
    """Return the result of `work`. Mistakes in the spec are printed, and end the command."""
    result, errors = spec_commands.attempt(lambda: [work()])
    if result is None:
        spec_commands.show(errors)
        raise typer.Exit(spec_commands.WRONG_SPEC)
    return result[0]
