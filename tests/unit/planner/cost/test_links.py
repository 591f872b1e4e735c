"""The cost of an uncompressed all-reduce."""

from __future__ import annotations

import pytest

from relaxc.planner.cost.links import all_reduce_cost
from relaxc.planner.cost.network import LinearCost, Network


def test_the_slowest_link_of_the_ring_counts() -> None:
    slow = Network(LinearCost(0.0, 1.0), pairs={(1, 2): LinearCost(5.0, 10.0)})
    assert all_reduce_cost(slow, 3).at(300) == pytest.approx(8 * 5 + 4 / 3 * 10 * 300)


def test_a_measured_all_reduce_counts_for_its_number_of_workers() -> None:
    measured = Network(LinearCost(0.0, 1.0), workers=3, reduce=LinearCost(7.0, 0.5))
    assert [all_reduce_cost(measured, workers).at(100) for workers in (1, 2, 3)] == [0, 100, 57]


def test_an_all_reduce_sends_two_mebibytes_in_a_round_trip() -> None:
    assert all_reduce_cost(Network(LinearCost(1.0, 0.0)), 2).at(20 << 20) == 2 * (2 + 10)
