"""Parsing the description of a network, and the errors for invalid ones."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from relaxc.compiler.check.check import check
from relaxc.compiler.syntax.parser import parse
from relaxc.compiler.syntax.source import Source
from relaxc.errors import ModelError
from relaxc.planner.cost.network import LinearCost, Network
from relaxc.planner.cost.network_file import encode_network
from relaxc.planner.cost.network_text import DEFAULT_LATENCY, describe_network, network_of, parse_network
from relaxc.planner.cost.tcp_advice import advice
from relaxc.units import format_rate, format_seconds


@pytest.mark.parametrize(
    ("text", "fixed", "each"),
    [
        ("1Gbps, 200us", 200e-6, 8e-9),
        ("200us,1Gbps", 200e-6, 8e-9),
        ("100Mbps", DEFAULT_LATENCY, 8e-8),
        ("10 Gbit/s, 50 us", 50e-6, 8e-10),
        ("1.25GB/s, 0s", 0.0, 1 / 1.25e9),
        ("bandwidth=2.5gbit, latency = 1ms", 1e-3, 3.2e-9),
        ("1e3 Mb/s, 2e2 us", 200e-6, 8e-9),
        ("125MBps, 200us", 200e-6, 8e-9),
    ],
)
def test_rates_and_times(text: str, fixed: float, each: float) -> None:
    network = parse_network(text)
    assert network.link == LinearCost(pytest.approx(fixed), pytest.approx(each))
    assert (network.workers, network.per_machine, network.inner) == (None, 1, None)


def test_machines() -> None:
    network = parse_network("10 Gbit/s, 50us, per_machine=4, workers=16, inner=80Gbps")
    assert (network.workers, network.per_machine) == (16, 4)
    assert network.between(0, 3).each == pytest.approx(1e-10)
    assert network.between(3, 4).each == pytest.approx(8e-10)
    assert describe_network(network) == "10 Gbit/s, 50 us, 16 workers, 4 per node"


@pytest.mark.parametrize(
    ("text", "said", "advised"),
    [
        ("0Gbps", "`0Gbps`: a link needs a rate", "100Mbps"),
        ("-1Gbps, 1us", "needs a rate above 0", "100Mbps"),
        ("1bps", "slower than", "100Mbps"),
        ("1e9Tbps", "faster than", "100Mbps"),
        ("1e999Gbps", "faster than", "100Mbps"),
        ("1Gbps, -5us", "can't be negative", "50us"),
        ("1Gbps, 11s", "longer than 10 s", "50us"),
        ("1Gbps, 5 parsec", "neither a rate nor a time", "50us"),
        ("fast", "neither a rate nor a time", "100Mbps"),
        ("", "neither a rate nor a time", "100Mbps"),
        ("50us", "no bandwidth", "100Mbps"),
        ("1Gbps, 2Gbps", "bandwidth is given twice", "per_machine=4"),
        ("1Gbps, worker=4", "a network has no `worker`", "did you mean `workers`?"),
        ("1Gbps, workers=four", "not a whole number", "workers=16"),
        ("1Gbps, workers=4, per_machine=0", "0 is not a number of workers of a node", "positive"),
        ("1Gbps, workers=0", "0 is not a number of workers", "positive"),
        ("1Gbps, workers=-4", "-4 is not a number of workers", "positive"),
        ("1Gbps, workers=6, per_machine=4", "6 workers don't fill nodes", "multiple"),
        ("bandwidth=5us", "`bandwidth=5us` has the wrong unit", "100Mbps"),
        ("1Gbps, latency=5Gbps", "wrong unit", "50us"),
        ("1Gbps, loss=5us", "wrong unit", "0.02%"),
        ("1Gbps, 60%", "`60%`: not between 0 and 50 %", "0.02%"),
    ],
)
def test_invalid_networks(text: str, said: str, advised: str) -> None:
    with pytest.raises(ModelError) as caught:
        parse_network(text)
    assert caught.value.code == "RX0440"
    assert said in caught.value.message and advised in (caught.value.help or "")
    assert text.strip() in caught.value.message


def test_lost_packets_limit_a_connection() -> None:
    """A window of 1.22 / sqrt(loss) packets in each round trip (Mathis et al., 1997)."""
    network = parse_network("200Mbps, 25ms, 0.02%")
    seconds = 0.05 / (1.22 / 0.0002**0.5 * 1448)
    assert network.link == LinearCost(0.025, pytest.approx(seconds))
    assert network.connections == pytest.approx({1: 1, 2: 1 / 2, 4: 1 / 4, 8: 1 / 8})
    assert network.best_connections() == 8
    assert network.with_connections(4).between(0, 1).each == pytest.approx(seconds / 4)
    assert network.with_connections(0) == network.with_connections(8)
    assert describe_network(network) == "20 Mbit/s a connection, 25 ms, 0.02 % loss"
    assert "cluster { connections = 8 }" in advice(network)[0]


def test_more_connections_do_not_exceed_the_bandwidth() -> None:
    network = parse_network("50Mbps, 25ms, 0.02%")
    assert network.with_connections(8).link.each == pytest.approx(8 / 50e6)
    assert network.best_connections() == 4
    assert advice(parse_network("50Mbps, 25ms")) == []


def test_the_rate_of_offload_is_kept_in_a_file(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_bytes(encode_network(parse_network("1Gbps, offload=10GB/s")))
    network = parse_network(str(tmp_path / "cluster.json"))
    assert network.offload == LinearCost(0.0, pytest.approx(1e-10))
    assert describe_network(network) == "1 Gbit/s, 50 us, with offload"


def test_a_file(tmp_path: Path) -> None:
    path = tmp_path / "cluster.json"
    network = parse_network("1Gbps, 200us, workers=4")
    path.write_bytes(encode_network(network))
    assert parse_network(str(path)).link == network.link and parse_network(f" {path} ").source == str(path)
    with pytest.raises(ModelError, match="RX0441") as caught:
        parse_network(str(tmp_path / "absent.json"))
    assert "probe" in (caught.value.help or "")


def test_a_cluster_in_a_spec_gives_the_same_network_as_the_option() -> None:
    text = "relax gradients\ncluster { workers = 16, per_machine = 4, bandwidth = 10Gbps, latency = 50us }"
    cluster = check(parse(Source("t.relax", text))).cluster
    assert cluster is not None
    made, same = network_of(cluster), parse_network("10Gbps, 50us, workers=16, per_machine=4")
    assert made.source == "the cluster in t.relax:2"
    assert replace(made, source="") == replace(same, source="")


@pytest.mark.parametrize(
    ("bits", "text"),
    [
        (1e9, "1 Gbit/s"),
        (8 / (8 / 1e9), "1 Gbit/s"),
        (9.999e8, "1 Gbit/s"),
        (2.5e6, "2.5 Mbit/s"),
        (4e13, "40 Tbit/s"),
        (10, "10 bit/s"),
    ],
)
def test_format_rate(bits: float, text: str) -> None:
    assert format_rate(bits) == text


@pytest.mark.parametrize(
    ("time", "text"), [(2.0, "2 s"), (2e-4, "200 us"), (3e-3, "3 ms"), (5e-9, "5 ns"), (0, "0"), (0.9999, "1 s")]
)
def test_format_seconds(time: float, text: str) -> None:
    assert format_seconds(time) == text


def test_only_links_between_nodes_become_slower() -> None:
    near, far = LinearCost(0, 1), LinearCost(0, 2)
    network = Network(far, 4, 2, None, {(0, 1): near, (1, 2): far}, connections={1: 1.0, 4: 0.5})
    shared = network.divided(3)
    assert [shared.between(0, 1).each, shared.between(1, 2).each, shared.between(0, 3).each] == [1, 6, 6]
    assert [network.with_connections(4).between(*pair).each for pair in ((0, 1), (1, 2))] == [1, 1]
