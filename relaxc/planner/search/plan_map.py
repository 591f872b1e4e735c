"""Picks a plan for each of many networks: the map of `relaxc tune --map`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from relaxc.planner.cost.network import LinearCost
from relaxc.planner.search.candidates import Candidate, Target
from relaxc.planner.search.ranking import MIN_GAIN, Ranking, Row, Times, efficiency_of, pick, rank

BANDWIDTHS = (20e6, 100e6, 300e6, 1e9, 10e9)
"""Bits per second."""
LATENCIES = (1e-4, 1e-3, 25e-3, 1e-1)
"""Seconds in one direction."""


def plan_map(candidates: Sequence[Candidate], target: Target) -> Iterator[Ranking]:
    """Yield a ranking for each pair of LATENCIES and BANDWIDTHS. The bandwidth varies fastest.

    Only the link between nodes varies. A ranking has the first candidate and all candidates that can affect the pick.
    """
    for latency in LATENCIES:
        for bandwidth in BANDWIDTHS:
            network = replace(target.network, link=LinearCost(latency, 8 / bandwidth), pairs={}, reduce=None)
            yield _rank_contenders(candidates, replace(target, network=network))


def _rank_contenders(candidates: Sequence[Candidate], target: Target) -> Ranking:
    """Rank as `rank` does, but skip the candidates that would lose even if their exchange took no time."""
    rows: list[Row] = []
    for candidate in candidates:
        ideal = Times(target.profile.iteration, efficiency_of(candidate, target))
        can_win = all(ideal.seconds <= row.longest * (1 + MIN_GAIN) for row in rows)
        if can_win and (ideal.efficiency is not None or candidate.own):
            rows += rank([candidate], target).rows
    return Ranking(tuple(rows), pick(rows))
