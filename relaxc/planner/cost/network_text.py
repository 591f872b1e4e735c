"""Networks from the option `--network` (text such as "1Gbps, 200us", or a file) and from the `cluster { }` of a spec,
and networks as text."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from relaxc.compiler.spec.spec import Cluster
from relaxc.compiler.syntax.collector import did_you_mean, join_words
from relaxc.errors import ModelError
from relaxc.planner.cost.network import NUMBERS_OF_CONNECTIONS, LinearCost, Network, tcp_seconds_per_byte
from relaxc.planner.cost.network_file import read_network
from relaxc.units import (
    LATENCY_WANTED,
    LOSS_WANTED,
    RATE_WANTED,
    format_rate,
    format_seconds,
    measure,
    rate,
    seconds,
    wrong_latency,
    wrong_loss,
    wrong_rate,
    wrong_workers,
)

DEFAULT_LATENCY = 50e-6
"""Seconds of a message: about the latency of a switch and two network stacks."""

BITS = 8
COUNTS = ("workers", "per_machine")
RATES = ("bandwidth", "inner", "offload")
KEYS = (*RATES, "latency", "loss", *COUNTS)
EXAMPLE = "write it as --network '10Gbps, 50us, per_machine=4, workers=16', or name a file that `relaxc probe` wrote"


def parse_network(text: str) -> Network:
    """Read a network from text or from the file that the text names.

    In "10Gbps, 50us, 0.02%, inner=100Gbps, per_machine=4, workers=16" only the bandwidth is required. The second value
    is the latency, the third one the share of lost packets. `inner` is the bandwidth within a node. For workers that
    offload, `offload=12GB/s` is the rate of copies between a device and its host.

    Raises ModelError: RX0440 where the text is wrong, RX0441 where the file is.
    """
    name = text.strip()
    if name.endswith(".json") or (name and Path(name).exists()):
        return read_network(Path(name))
    values = parse_measures(text)
    network = network_from_rates(
        values["bandwidth"],
        values.get("latency"),
        int(values["workers"]) if "workers" in values else None,
        int(values.get("per_machine", 1)),
        values.get("inner"),
        f"--network {name}",
        values.get("loss", 0.0),
    )
    return replace(network, offload=LinearCost(0.0, BITS / values["offload"])) if "offload" in values else network


def parse_measures(text: str) -> dict[str, float]:
    """The values in the text of a network, by their names in KEYS: bits per second, seconds, shares and counts.

    Raises ModelError RX0440.
    """
    values: dict[str, float] = {}
    for part in text.split(","):
        key, value = _parse_part(part.strip(), text)
        if key in values:
            raise _error(text, f"{key} is given twice", EXAMPLE)
        values[key] = value
    if "bandwidth" not in values:
        raise _error(text, "it has no bandwidth", f"add {RATE_WANTED}")
    if (problem := wrong_workers(values.get("workers"), values.get("per_machine", 1))) is not None:
        raise _error(text, problem, "give positive numbers, with workers a multiple of per_machine")
    return values


def network_from_rates(
    bandwidth: float,
    latency: float | None = None,
    workers: int | None = None,
    per_machine: int = 1,
    inner: float | None = None,
    source: str = "",
    loss: float = 0.0,
) -> Network:
    """Make a network from bandwidths in bits per second (`inner` within a node), a latency in seconds, and the share of
    lost packets."""
    fixed = DEFAULT_LATENCY if latency is None else latency
    within_node = None if inner is None else LinearCost(fixed, BITS / inner)
    tcp_limit = tcp_seconds_per_byte(loss, fixed)
    each = {count: max(BITS / bandwidth, tcp_limit / count) for count in NUMBERS_OF_CONNECTIONS}
    shares = {count: seconds / each[1] for count, seconds in each.items()} if loss else {}
    link = LinearCost(fixed, each[1])
    return Network(link, workers, per_machine, within_node, source=source, loss=loss, connections=shares)


def _parse_part(part: str, text: str) -> tuple[str, float]:
    key, equals, value = (piece.strip() for piece in part.partition("="))
    if not equals:
        return _parse_measure(part, text)
    if key not in KEYS:
        raise _error(text, f"a network has no `{key}`", did_you_mean(key, KEYS) or f"it has {join_words(KEYS)}")
    if key in COUNTS:
        return key, _count(value, part, text)
    kind, number = _parse_measure(value, text)
    if kind != ("bandwidth" if key in RATES else key):
        wanted = {"latency": LATENCY_WANTED, "loss": LOSS_WANTED}.get(key, RATE_WANTED)
        raise _error(text, f"`{part}` has the wrong unit", f"give {wanted}")
    return key, number


def _count(value: str, part: str, text: str) -> float:
    try:
        return float(int(value))
    except ValueError:
        raise _error(text, f"`{part}` is not a whole number", "write per_machine=4, workers=16") from None


def _parse_measure(value: str, text: str) -> tuple[str, float]:
    """Parse a rate as ("bandwidth", bits per second), a time as ("latency", seconds) or a share as ("loss", share)."""
    number, unit = measure(value) or (0.0, "")
    if (bits := rate(number, unit)) is not None:
        kind, amount, problem, wanted = "bandwidth", bits, wrong_rate(bits), RATE_WANTED
    elif (time := seconds(number, unit)) is not None:
        kind, amount, problem, wanted = "latency", time, wrong_latency(time), LATENCY_WANTED
    elif unit == "%":
        kind, amount, problem, wanted = "loss", number / 100, wrong_loss(number / 100), LOSS_WANTED
    else:
        kind, amount, problem = "", 0.0, "neither a rate nor a time"
        wanted = f"{RATE_WANTED}, and {LATENCY_WANTED}"
    if problem is not None:
        raise _error(text, f"`{value}`: {problem}", f"give {wanted}")
    return kind, amount


def _error(text: str, problem: str, help: str) -> ModelError:
    return ModelError("RX0440", f"`{' '.join(text.split())}` is not a network: {problem}", help)


def describe_network(network: Network) -> str:
    """Describe a network as in `10 Gbit/s, 50 us, 16 workers, 4 per node`."""
    bandwidth = format_rate(network.bandwidth) if network.bandwidth else "unlimited bandwidth"
    workers = f", {network.workers} workers" if network.workers else ""
    per_node = f", {network.per_machine} per node" if network.per_machine > 1 else ""
    loss = f", {100 * network.loss:g} % loss" if network.loss else ""
    if network.loss:
        bandwidth += " a connection"
    offload = ", with offload" if network.offload is not None else ""
    return f"{bandwidth}, {format_seconds(network.link.fixed)}{loss}{workers}{per_node}{offload}"


def network_of(cluster: Cluster) -> Network:
    """The network that a spec describes."""
    line, _ = cluster.span.source.position(cluster.span.start)
    return network_from_rates(
        cluster.bandwidth,
        cluster.latency,
        cluster.workers,
        cluster.per_machine,
        cluster.inner,
        f"the cluster in {cluster.span.source.name}:{line}",
        cluster.loss,
    )
