"""Ranking by time to a loss: the efficiencies and the pick."""

from __future__ import annotations

from dataclasses import replace

import pytest
from efficiencies import DELAYED, measurement, table
from sample_plans import profile_of

from relaxc.planner.cost.network import LinearCost, Network
from relaxc.planner.search.candidates import Candidate, Target, compiled
from relaxc.planner.search.measurements import ALONE, shipped, source_of
from relaxc.planner.search.ranking import efficiency_of, one_worker, rank
from relaxc.planner.search.suggestions import suggest, suggestions

PROFILE = profile_of([1000, 100_000], forward=0.05, backward=0.05, ready=[0.05, 0.05])


def target(megabits: float = 100, **changes: object) -> Target:
    return replace(Target(PROFILE, Network(LinearCost(1e-4, 8e-6 / megabits)), 4, table=table()), **changes)


def candidate(text: str) -> Candidate:
    return compiled(text, source_of(text), {}, 4)


def efficiencies(text: str, of: Target) -> object:
    found = efficiency_of(candidate(text), of)
    return found and pytest.approx((found.low, found.high))


def test_the_shortest_iteration_loses_if_it_learns_less() -> None:
    ranking = rank([candidate("allreduce"), candidate(DELAYED)], target())
    ddp, delayed = ranking.rows
    assert delayed.iteration < 0.8 * ddp.iteration
    assert delayed.seconds == pytest.approx(delayed.iteration / 0.6)
    assert ranking.pick is ddp


@pytest.mark.parametrize(("lowest", "picked"), [(0.6, "allreduce"), (0.9, "local_sgd")])
def test_a_relaxed_plan_must_win_at_the_low_end_of_its_range(lowest: float, picked: str) -> None:
    ranking = rank([candidate("allreduce"), candidate("local_sgd")], target(table=table(local_sgd=(lowest, 1.0))))
    assert (min(ranking.rows, key=lambda row: row.seconds).name, ranking.pick.name) == ("local_sgd", picked)


def test_an_efficiency_above_one_is_no_reason_to_relax() -> None:
    assert suggest(target(1e6, table=table(bf16=(1.2, 1.2)))).pick.name == "allreduce"


def test_a_plan_that_never_reaches_the_loss_is_last() -> None:
    rows = suggest(target(table=table(bf16=(0.0, 0.0)))).rows
    assert max(rows, key=lambda row: row.seconds).name == "bf16"


def test_the_nearest_conditions_are_carried_over_to_the_other_tasks() -> None:
    more = table(
        measurement(DELAYED, 0.6, steps=4000), measurement(DELAYED, 0.4, workers=8),
        measurement(DELAYED, 0.25, data="divided"),
    )  # fmt: skip
    assert efficiencies(DELAYED, target(table=more, steps=1500)) == (0.5, 0.7)
    assert efficiencies(DELAYED, target(table=more, steps=50_000)) == (0.6, 0.84)
    assert efficiencies(DELAYED, target(table=more, steps=4000, workers=16)) == (0.48, 0.672)
    assert efficiencies(DELAYED, target(table=more, divided_data=True)) == (0.25, 0.35)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("param bits = 4bit\nrelax gradients { delay = 0, compress = bits, route = gather }", (0.98, 1.0)),
        ("relax gradients for ndim < 2 { compress = bf16 }\nrelax gradients { delay = 1 }", (0.5, 0.7)),
        ("relax with local_sgd { period = 8 }", (0.7, 0.8)),
        ("relax with local_sgd { period = 80 }", None),
        ("relax gradients for ndim < 2\nrelax gradients { compress = 1bit }", None),
    ],
)
def test_a_spec_is_matched_by_what_it_computes(text: str, wanted: tuple[float, float] | None) -> None:
    assert efficiencies(text, target()) == wanted


def test_an_asynchronous_plan_has_the_efficiency_of_the_nearest_link() -> None:
    loopback = measurement("swarm", 0.9)
    slow = measurement("swarm", 0.4, network="20Mbps, 1ms", bytes=0.1)
    links = table(loopback, slow, measurement("swarm", 0.7, network="1Gbps, 1ms", bytes=0.6))
    assert efficiencies("swarm", target(table=table(loopback))) is None
    assert efficiencies("swarm", target(30, table=links)) == (0.4, 0.4)
    assert efficiencies("swarm", target(1e4, table=links)) == (0.7, 0.7)
    too_large = profile_of([100_000_000], forward=0.05, backward=0.05, ready=[0.05])
    assert efficiencies("swarm", target(30, table=links, profile=too_large)) is None


@pytest.mark.parametrize(
    ("measured", "workers", "wanted"), [(0.36, 4, 0.36), (0.36, 2, 0.6), (0.2, 2, 0.5), (0.36, 16, 0.1296)]
)
def test_one_worker_falls_behind_with_more_workers(measured: float, workers: int, wanted: float) -> None:
    alone = one_worker(target(workers=workers, table=table(alone=(measured, measured))))
    assert alone.seconds == pytest.approx(PROFILE.iteration / wanted)


def test_sent_bytes_add_up_over_statements() -> None:
    flags = 2 * 3  # a byte for each parameter and peer tells whether the parameter had a gradient
    assert candidate("allreduce").sent_bytes(PROFILE) == (target().ddp_bytes + flags, False)
    mixed = candidate('relax gradients for "p0.*"\nrelax gradients { compress = bf16 }')
    assert mixed.sent_bytes(PROFILE) == (6_000 + 300_000 + flags, False)
    assert candidate("swarm").sent_bytes(PROFILE).is_limit


def test_the_table_of_the_library_describes_all_suggestions() -> None:
    """A suggestion without a measurement would be ranked with an efficiency of 1."""
    assert shipped().of(ALONE)
    for each in suggestions(target(table=None)):
        assert not each.asynchronous and efficiency_of(each, target(table=None)), each.name
