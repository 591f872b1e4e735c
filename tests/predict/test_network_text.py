"""Parsing the description of a network, and the errors for invalid ones."""

import pytest

from relaxc.base.units import format_rate, format_seconds
from relaxc.errors import ModelError
from relaxc.predict.network import DEFAULT_LATENCY, LinearCost
from relaxc.predict.network_text import describe_network, parse_network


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
    assert (network.link.fixed, 8 / network.rate) == pytest.approx((fixed, each))
    assert 1.05 * each < network.link.seconds_per_byte < 1.1 * each, "TCP's headers take a part of the rate"
    assert (network.per_host, network.inner) == (1, None)


def test_hosts() -> None:
    network = parse_network("10 Gbit/s, 50us, per_host=4, inner=80Gbps")
    assert network.cost(within_host=True).seconds_per_byte == pytest.approx(1e-10)
    assert network.cost(within_host=False) == network.link
    assert describe_network(network) == "10 Gbit/s, 50 us, 4 per host"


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
        ("10Gpbs", "neither a rate nor a time", "did you mean `10Gbps`?"),
        ("1Gbps, 200 uss", "neither a rate nor a time", "did you mean `200us`?"),
        ("10GB", "neither a rate nor a time", "1.25GB/s"),
        ("fast", "neither a rate nor a time", "100Mbps"),
        ("", "neither a rate nor a time", "100Mbps"),
        ("50us", "no bandwidth", "100Mbps"),
        ("1Gbps, 2Gbps", "bandwidth is given twice", "per_host=4"),
        ("1Gbps, per_hos=4", "a network has no `per_hos`", "did you mean `per_host`?"),
        ("1Gbps, per_host=four", "not a number of workers", "per_host=4"),
        ("1Gbps, per_host=0", "not a number of workers", "per_host=4"),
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
    assert network.of_one_rank(shards=1, connections=1).link == LinearCost(0.025, pytest.approx(seconds))
    assert network.of_one_rank(shards=1, connections=4).link.seconds_per_byte == pytest.approx(seconds / 4)
    assert network.of_one_rank(shards=1, connections=16).rate == pytest.approx(200e6)
    assert describe_network(network) == "200 Mbit/s, 25 ms, 0.02 % loss"


def test_the_rate_of_offload() -> None:
    network = parse_network("1Gbps, offload=10GB/s")
    assert network.offload == LinearCost(0.0, pytest.approx(1e-10))
    assert describe_network(network) == "1 Gbit/s, 50 us, with offload"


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
    ("time", "text"),
    [
        *((2.0, "2 s"), (2e-4, "200 us"), (3e-3, "3 ms"), (5e-9, "5 ns"), (0, "0"), (0.9999, "1 s")),
        *((999, "999 s"), (999.7, "16.7 min"), (11300, "3.1 h"), (4e6, "1,111.1 h")),
    ],
)
def test_format_seconds(time: float, text: str) -> None:
    assert format_seconds(time) == text
