"""A network: the costs of its links.

All costs are linear, `fixed + each * n` seconds for n bytes (the alpha-beta model of Hockney, 1994).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

DEFAULT_LATENCY = 50e-6
"""Seconds of a message: about the latency of a switch and two network stacks."""
PACKET_BYTES = 1448
"""Bytes of data in a packet of TCP over Ethernet."""
BITS = 8
BITS_ON_A_LINK = BITS / 0.93
"""The bits that a byte takes on a link between nodes, with the headers and the acknowledgements of TCP."""


@dataclass(frozen=True, slots=True)
class LinearCost:
    fixed: float
    each: float

    def at(self, n: float) -> float:
        """The cost of n bytes, in seconds."""
        return self.fixed + self.each * n


@dataclass(frozen=True)
class Network:
    """The links of a cluster. All nodes have the same link."""

    link: LinearCost
    """A message between workers on different nodes. `fixed` is the delay in one direction."""
    per_machine: int = 1
    """Workers on a node. They share its link to other nodes."""
    inner: LinearCost | None = None
    """A message within a node. None: as `link`."""
    loss: float = 0.0
    """The share of the packets between nodes that is lost."""
    offload: LinearCost | None = None
    """A copy between a worker's device and its host, in one direction. None unless the workers offload."""

    @property
    def rate(self) -> float:
        """The bits per second of the link between nodes."""
        return BITS_ON_A_LINK / self.link.each if self.link.each else math.inf

    def with_rate(self, rate: float) -> Network:
        return replace(self, link=LinearCost(self.link.fixed, BITS_ON_A_LINK / rate))

    def cost(self, within_node: bool) -> LinearCost:
        return self.inner if within_node and self.inner is not None else self.link

    def of_one_rank(self, shards: int, connections: int) -> Network:
        """Return the network as one rank sees it: `shards` ranks share the link, each with `connections` of TCP."""
        each = max(self.link.each * shards, tcp_seconds_per_byte(self.loss, self.link.fixed) / connections)
        return replace(self, link=LinearCost(self.link.fixed, each))


def network_from_rates(
    bandwidth: float, latency: float = DEFAULT_LATENCY, per_machine: int = 1, inner: float | None = None,
    loss: float = 0.0, offload: float | None = None,
) -> Network:  # fmt: skip
    """Make a network. Rates are in bits per second, and `latency` is half of the round trip, in seconds."""
    within_node = None if inner is None else LinearCost(min(latency, DEFAULT_LATENCY), BITS / inner)
    copies = None if offload is None else LinearCost(0.0, BITS / offload)
    return Network(LinearCost(latency, BITS_ON_A_LINK / bandwidth), per_machine, within_node, loss, copies)


def tcp_seconds_per_byte(loss: float, latency: float) -> float:
    """The least time of a byte over one TCP connection that loses packets, however fast the link is.

    `latency` is the time in seconds in one direction. The limit holds for CUBIC (RFC 9438, section 5.1, and for short
    links the formula of Mathis et al., 1997). BBR has no such limit.
    """
    if loss == 0:
        return 0.0
    round_trip = 2 * latency
    window = max(1.22 / math.sqrt(loss), 1.054 * math.pow(round_trip / loss, 0.75))  # in packets, on average
    return round_trip / (window * PACKET_BYTES)
