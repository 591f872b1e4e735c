"""The cost of an uncompressed all-reduce."""

from __future__ import annotations

import pytest

from relaxc.predict.network import LinearCost, Network, all_reduce_cost


def test_the_slowest_link_of_the_ring_counts() -> None:
    hosts = Network(LinearCost(5.0, 10.0), per_host=3, inner=LinearCost(0.0, 1.0))
    assert all_reduce_cost(hosts, 3).at(300) == pytest.approx(4 / 3 * 300)
    assert all_reduce_cost(hosts, 6).at(300) == pytest.approx(20 * 5 + 10 / 6 * 10 * 300)


def test_an_all_reduce_sends_two_mebibytes_in_a_round_trip() -> None:
    assert all_reduce_cost(Network(LinearCost(1.0, 0.0)), 2).at(20 << 20) == 2 * (2 + 10)
