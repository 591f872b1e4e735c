"""A network: the costs of its links, and of codecs on its workers.

All costs are linear, `fixed + each * n` seconds for n bytes or elements (the alpha-beta model of Hockney, 1994).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class LinearCost:
    fixed: float
    each: float

    def at(self, n: float) -> float:
        """The cost of n bytes or elements, in seconds."""
        return self.fixed + self.each * n


@dataclass(frozen=True, slots=True)
class CodecCost:
    """The costs of a codec by elements: of encoding, and of decoding one message."""

    encode: LinearCost
    decode: LinearCost


@dataclass(frozen=True)
class Network:
    """The costs of links are by bytes."""

    link: LinearCost
    """A message between workers on different nodes."""
    workers: int | None = None
    """None where the network is not of a certain number of workers."""
    per_machine: int = 1
    """Workers on a node. They share its link to other nodes."""
    inner: LinearCost | None = None
    """A message within a node. None: as `link`."""
    pairs: Mapping[tuple[int, int], LinearCost] = field(default_factory=dict)
    """Links with other costs, by sender and receiver."""
    reduce: LinearCost | None = None
    """An uncompressed all-reduce, where it was measured. Else it is estimated from `link`."""
    codec_costs: Mapping[str, CodecCost] = field(default_factory=dict)
    """The cost of each codec, by its text with all arguments. "exact" is the codec of uncompressed values."""
    source: str = ""
    """Where the network was described, for messages."""
    wire: LinearCost = LinearCost(0.0, 0.0)
    """The time of a core at each end of a message, for copies and the system's work."""
    loss: float = 0.0
    """The share of the packets between nodes that is lost."""
    connections: Mapping[int, float] = field(default_factory=dict)
    """Maps a number of TCP connections between two workers to the time of a byte, relative to one connection. Empty
    where it is unknown; other costs assume one connection."""
    offload: LinearCost | None = None
    """A copy between a worker's device and its host, in one direction. None unless the workers offload."""

    @property
    def bandwidth(self) -> float | None:
        """The bits per second between nodes. None if the rate is unlimited."""
        return 8 / self.link.each if self.link.each > 0 else None

    def between(self, sender: int, receiver: int) -> LinearCost:
        if (sender, receiver) in self.pairs:
            return self.pairs[sender, receiver]
        return self.inner if self.inner is not None and self._on_one_node(sender, receiver) else self.link

    def _on_one_node(self, sender: int, receiver: int) -> bool:
        return self.per_machine > 1 and sender // self.per_machine == receiver // self.per_machine

    def with_connections(self, count: int) -> Network:
        """The network as it is with `count` TCP connections between two workers; 0 stands for the best number."""
        share = self.connections.get(count or self.best_connections(), 1.0)
        return replace(self._scaled(share), connections={})

    def divided(self, shards: int) -> Network:
        """The network as one rank sees it if the `shards` ranks of a replica share its links."""
        return self._scaled(shards)

    def between_nodes(self) -> Network:
        """Return the network among the leaders, for a run in which each node is one worker."""
        size = self.per_machine
        pairs = {(s // size, r // size): cost for (s, r), cost in self.pairs.items() if s % size == r % size == 0}
        return replace(self, workers=self.workers and self.workers // size, per_machine=1, pairs=pairs, reduce=None)

    def _scaled(self, factor: float) -> Network:
        """The network with another time of each byte between nodes."""
        if factor == 1:
            return self

        def scaled(cost: LinearCost) -> LinearCost:
            return LinearCost(cost.fixed, cost.each * factor)

        return replace(
            self,
            link=scaled(self.link),
            inner=self.inner or self.link,
            pairs={pair: cost if self._on_one_node(*pair) else scaled(cost) for pair, cost in self.pairs.items()},
            reduce=None if self.reduce is None else scaled(self.reduce),
        )

    def best_connections(self) -> int:
        """The smallest number of connections with which a byte takes at most 10 % longer than with any other number."""
        fastest = min(self.connections.values(), default=1.0)
        return min((n for n, share in self.connections.items() if share <= 1.1 * fastest), default=1)


PACKET_BYTES = 1448
"""Bytes of data in a packet of TCP over Ethernet."""
NUMBERS_OF_CONNECTIONS = (1, 2, 4, 8)
"""The numbers that `relaxc probe` measures, and that `connections = auto` chooses from."""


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
