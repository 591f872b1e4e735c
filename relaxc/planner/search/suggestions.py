"""The candidates of `relaxc tune` without a spec: a few good plans of each kind."""

from __future__ import annotations

from relaxc.planner.search.candidates import Candidate, Target, compiled_if_valid
from relaxc.planner.search.measurements import DDP, source_of
from relaxc.planner.search.ranking import Ranking, rank


def suggestions(target: Target) -> list[Candidate]:
    """Compile `allreduce` and the suggested specs that can run on the target's number of workers."""
    names = dict.fromkeys([DDP, *target.efficiencies.suggested])
    attempts = [compiled_if_valid(name, source_of(name), {}, target.workers) for name in names]
    return [each for each in attempts if each is not None]


def suggest(target: Target) -> Ranking:
    """Rank the suggested specs, as `relaxc tune` does without a spec.

    Example:
        >>> ranking = suggest(Target(profile, parse_network("100Mbps, 1ms"), workers=4, cores=1, steps=1000))
        >>> ranking.pick.name, [(row.name, row.seconds) for row in ranking.by_time]
    """
    return rank(suggestions(target), target)
