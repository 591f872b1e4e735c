"""The cost of an uncompressed all-reduce."""

import pytest

from relaxc.model.profile import estimated_profile
from relaxc.predict.efficiency import DDP
from relaxc.predict.network import LinearCost, Network, all_reduce_cost
from relaxc.predict.network_text import parse_network
from relaxc.predict.ranking import Target, manifest_of, predict_plan
from relaxc.predict.traffic import gpt2_parameters


def test_the_slowest_link_of_the_ring_counts() -> None:
    hosts = Network(LinearCost(5.0, 10.0), per_host=3, inner=LinearCost(0.0, 1.0))
    assert all_reduce_cost(hosts, 3).at(300) == pytest.approx(4 / 3 * 300)
    assert all_reduce_cost(hosts, 6).at(300) == pytest.approx(20 * 5 + 10 / 6 * 10 * 300)


def test_an_all_reduce_sends_two_mebibytes_in_a_round_trip() -> None:
    assert all_reduce_cost(Network(LinearCost(1.0, 0.0)), 2).at(20 << 20) == 2 * (2 + 10)


def test_only_a_run_on_cpus_has_the_window_of_gloo() -> None:
    """The bytes of GPT-2 take 0.43 s on this link."""
    network = parse_network("10Gbps, 25ms")
    targets = (Target(estimated_profile(gpt2_parameters(), 0.1, device), network, 2) for device in ("cpu", "cuda"))
    on_cpus, on_gpus = (predict_plan(DDP, manifest_of(DDP), target).step for target in targets)
    assert on_cpus > 10 and 0.43 < on_gpus < 1
