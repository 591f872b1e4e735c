"""`relaxc tune`: ranks plans by their time to a loss, for one network or for a map of networks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relaxc.cli import predict as prediction
from relaxc.cli import spec_commands
from relaxc.compiler.check.rewrite import open_codecs
from relaxc.compiler.syntax.parser import parse
from relaxc.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.search.candidates import Candidate, Target


def tune(
    spec: str | None, settings: dict[str, str], model: str | None, sample: str | None, network: str | None,
    workers: int | None, shards: int, cores: int | None, steps: int | None, divided_data: bool,
    grid: Sequence[str] | None, map_: bool, measure: bool,
) -> int:  # fmt: skip
    """Rank the variants of a spec, or plans of all kinds, and print the result. Return the exit status.

    relaxc/cli/commands.py describes the arguments. Raises UsageError, SpecError and ModelError (RX04).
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
    axes = parse_grid(grid or ())
    declared = None if source is None else cluster_of(source, settings)
    has_auto = source is not None and bool(open_codecs(parse(source)))  # the choice of a codec needs a network
    only_map = map_ and network is None and declared is None and not has_auto
    link = Network(LinearCost(0.0, 0.0)) if only_map else prediction.network_of(network, declared)
    count = prediction.workers_of(workers, link)
    if count < 2:
        raise UsageError("tune compares plans for several workers: give --workers 2 or more")
    emulated = tune_measure.emulated_link(network, count, shards) if measure else None
    profile = prediction.profile_of(model, sample, shards)
    target = Target(profile, link, count, cores_of(link, cores), steps or DEFAULT_STEPS, divided_data)
    candidates = suggestions(target) if source is None else _variants(source, settings, axes, target)
    for note in prediction.notes(profile):
        print(f"note: {note}")
    if not only_map:
        tune_output.print_ranking(rank(candidates, target), target)
    if map_:
        tune_output.print_map(candidates, target)
    if emulated is not None:
        tune_output.print_measured(tune_measure.measure_plans(candidates, target, emulated, (model, sample)))
    return spec_commands.OK


def _variants(
    source: Source, settings: Mapping[str, str], grid: Mapping[str, Sequence[str]], target: Target
) -> Sequence[Candidate]:
    """Compile the variants of a spec. Print the choices for `compress = auto`, and why a variant was refused."""
    from relaxc.planner.search.choose import choose, describe_codecs
    from relaxc.planner.search.variants import variants

    if open_codecs(parse(source)):
        selection = choose(source, settings, source.name, target)
        for ranking in selection.codecs:
            print(describe_codecs(ranking))
        source = selection.best.candidate.source
    found = variants(source, settings, grid, target.workers)
    if found.refused:
        name, reason = next(iter(found.refused.items()))
        print(f"note: not possible: {len(found.refused)} of the variants, such as {name}: {reason}")
    return found.candidates
