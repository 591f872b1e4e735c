"""Simulates the links of one worker: one to send and one to receive, each of which carries one message at a time.

All workers are assumed to do the same at the same time. So a message from a peer is sent when this worker sends its own
message with the same tag. A message keeps the link busy for the time of its bytes, and arrives after the latency.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field

from relaxc.manifest import ExchangePlan
from relaxc.planner.cost.links import SharedLinks, all_reduce_cost, ring_utilization, shared_links
from relaxc.planner.cost.network import LinearCost, Network
from relaxc.planner.predict.events import SAME_TIME, Compute, SimulatedEvent, Simulator, Thread
from relaxc.schedule.pieces import DEFAULT_BANDWIDTH, window_bytes
from relaxc.schedule.timeline import Activity


@dataclass
class _Messages:
    """The messages with the same tag."""

    sent: list[float] = field(default_factory=list)
    """When each of this worker's messages was sent."""
    received: int = 0


class Links:
    def __init__(self, simulator: Simulator, network: Network, workers: int, rank: int) -> None:
        self._simulator, self._network, self._workers, self._rank = simulator, network, workers, rank
        latency = max((network.between(0, peer).fixed for peer in range(1, workers)), default=0.0)
        self.window = window_bytes(network.bandwidth or DEFAULT_BANDWIDTH, latency)
        """The highest latency from rank 0 estimates the latency to the store, which attach measures."""
        self._shared: dict[int, SharedLinks] = {}
        self._messages: dict[Hashable, _Messages] = defaultdict(_Messages)
        self._out_free: dict[bool, float] = defaultdict(float)
        self._in_free: dict[bool, float] = defaultdict(float)
        """When the links are free: True is the link within the node, False the one to other nodes."""
        self._all_reduce_ends = 0.0, 0.0
        """When the last two all-reduces end. Gloo runs two at a time."""

    def shared(self, exchange: ExchangePlan | None) -> SharedLinks:
        """How the messages of an exchange share the link of the node. None stands for messages to all workers."""
        shared = self._shared.get(id(exchange))
        if shared is None:
            shared = shared_links(exchange, self._workers, self._rank, self._network.per_machine)
            self._shared[id(exchange)] = shared
        return shared

    def _link(self, sender: int, receiver: int, sharing: float) -> tuple[LinearCost, bool]:
        """The cost of a message, and whether it stays within a node. `sharing` messages share the link to others."""
        size = self._network.per_machine
        within = size > 1 and sender // size == receiver // size
        cost = self._network.between(sender, receiver)
        return LinearCost(cost.fixed, cost.each * (1 if within else sharing)), within

    def send(self, tag: Hashable, peer: int, count: int, bucket: int, sharing: float = 1.0) -> SimulatedEvent:
        """Send `count` bytes as soon as the link is free. The event happens when they were sent."""
        cost, within = self._link(self._rank, peer, sharing)
        start = max(self._simulator.now, self._out_free[within])
        end = start + cost.each * count
        self._out_free[within] = end
        self._simulator.spans.append(Activity("link", start, end, f"{count} bytes to {peer}", bucket))
        self._messages[tag].sent.append(end)
        self._simulator.start(self._copy(self._simulator.at(start), count))
        return self._simulator.at(end)

    def _copy(self, start: SimulatedEvent, count: int) -> Thread:
        """The time of a core for a message."""
        yield start
        yield Compute(self._network.wire.at(count), "", "wire")

    def receive(self, tag: Hashable, peer: int, count: int, bucket: int, sharing: float = 1.0) -> SimulatedEvent:
        """The event happens when the next message with this tag has arrived."""
        cost, within = self._link(peer, self._rank, sharing)
        messages = self._messages[tag]
        sent = messages.sent[min(messages.received, len(messages.sent) - 1)] if messages.sent else self._simulator.now
        messages.received += 1
        end = max(sent, self._in_free[within] + cost.each * count)
        self._in_free[within] = end
        if end > sent + SAME_TIME:  # the link to this worker is slower or busier than the link from it
            self._simulator.spans.append(Activity("link", sent, end, f"{count} bytes from {peer}", bucket))
        self._simulator.spans.append(Activity("latency", end, end + cost.fixed, "latency", bucket))
        arrival = self._simulator.at(end + cost.fixed)
        self._simulator.start(self._copy(arrival, count))
        return arrival

    def all_reduce(self, count: int, bucket: int) -> SimulatedEvent:
        """All-reduce `count` bytes. Two concurrent all-reduces overlap their latency, but share the bandwidth."""
        cost = all_reduce_cost(self._network, self._workers)
        start = max(self._simulator.now, self._out_free[False])
        end_if_alone = max(self._simulator.now, self._all_reduce_ends[0]) + cost.at(count)
        end = self._out_free[False] = max(end_if_alone, start + cost.each * count)
        self._all_reduce_ends = self._all_reduce_ends[1], end
        # The ring alternates between sending and waiting. The timeline has the sum of each.
        sent = start + cost.each * count * ring_utilization(self._network, self._workers)
        self._simulator.spans.append(Activity("link", start, sent, f"all-reduce of {count} bytes", bucket))
        self._simulator.spans.append(Activity("latency", sent, end, "latency", bucket))
        for _ in range(2 if self._workers > 1 else 0):  # about `count` bytes are sent, and as many received
            self._simulator.start(self._copy(self._simulator.at(start), count))
        return self._simulator.at(end)
