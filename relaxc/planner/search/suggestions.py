"""The candidates of `relaxc tune`: a few good plans of each kind, and the user's own spec."""

from __future__ import annotations

from dataclasses import replace

from relaxc.planner.search.candidates import Candidate, Target, compiled_if_valid
from relaxc.planner.search.measurements import DDP, source_of
from relaxc.planner.search.ranking import Ranking, rank


def suggestions(target: Target, own: Candidate | None = None) -> list[Candidate]:
    """Compile `allreduce` and the suggested specs that can run on the target's number of workers.

    The user's spec `own` takes the place of a suggestion with the same program. Otherwise it comes last, so that it is
    picked only if it is clearly faster than the suggestions.
    """
    names = dict.fromkeys([DDP, *target.efficiencies.suggested])
    attempts = [compiled_if_valid(name, source_of(name), {}, target.workers) for name in names]
    found = [each for each in attempts if each is not None]
    if own is None:
        return found
    if all(each.program_key != own.program_key for each in found):
        return [*found, replace(own, own=True)]
    return [replace(own, name=each.name, own=True) if each.program_key == own.program_key else each for each in found]


def suggest(target: Target) -> Ranking:
    """Rank the suggested specs, as `relaxc tune` does without a spec.

    Example:
        >>> ranking = suggest(Target(profile, parse_network("100Mbps, 1ms"), workers=4, cores=1, steps=1000))
        >>> ranking.pick.name, [(row.name, row.seconds) for row in ranking.rows]
    """
    return rank(suggestions(target), target)
