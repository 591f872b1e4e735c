"""`relaxc tune`: ranks plans by their time to a loss."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relaxc.cli import predict as prediction
from relaxc.cli import spec_commands
from relaxc.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.search.candidates import Candidate, Target


def tune(
    spec: str | None, settings: dict[str, str], model: str | None, sample: str | None, network: str | None,
    workers: int | None, shards: int, cores: int | None, steps: int | None, divided_data: bool,
) -> int:  # fmt: skip
    """Rank the suggested plans and the user's spec, and print the result. Return the exit status.

    relaxc/cli/commands.py describes the arguments. Raises UsageError, SpecError and ModelError (RX04).
    """
    from relaxc.cli import tune_output
    from relaxc.planner.search.candidates import DEFAULT_STEPS, Target
    from relaxc.planner.search.choose import cluster_of, cores_of
    from relaxc.planner.search.ranking import rank
    from relaxc.planner.search.suggestions import suggestions

    if model is None or sample is None:
        raise UsageError("tune predicts for a model: give --model and --sample")
    if spec is None and settings:
        raise UsageError("--set changes the params of a spec: name the spec")
    source = None if spec is None else spec_commands.read_spec(spec)
    declared = None if source is None else cluster_of(source, settings)
    link = prediction.network_of(network, declared)
    count = prediction.workers_of(workers, link)
    if count < 2:
        raise UsageError("tune compares plans for several workers: give --workers 2 or more")
    profile = prediction.profile_of(model, sample, shards)
    target = Target(profile, link, count, cores_of(link, cores), steps or DEFAULT_STEPS, divided_data)
    candidates = suggestions(target, None if source is None else _own(source, settings, target))
    for note in prediction.notes(profile):
        print(f"note: {note}")
    tune_output.print_ranking(rank(candidates, target), target)
    return spec_commands.OK


def _own(source: Source, settings: Mapping[str, str], target: Target) -> Candidate:
    """Compile the user's spec, and print the choice for each `compress = auto`."""
    from relaxc.planner.search.choose import choose, describe_codecs

    selection = choose(source, settings, "as written", target)
    for ranking in selection.codecs:
        print(describe_codecs(ranking))
    return selection.best.candidate
