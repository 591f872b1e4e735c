"""Simulates the links of rank 0: one to send and one to receive, each of which carries one message at a time.

All workers are assumed to do the same at the same time. So messages from peers are sent when this worker sends its own
messages with the same tag. A message keeps the link busy for the time of its bytes, and arrives after the latency.
Messages that follow one another on a link are simulated together, which keeps the simulation of many workers fast.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from typing import NamedTuple

from relaxc.manifest import ExchangePlan
from relaxc.planner.cost.links import SharedLinks, all_reduce_cost, ring_utilization, shared_links
from relaxc.planner.cost.network import LinearCost, Network
from relaxc.planner.predict.events import SAME_TIME, Compute, SimulatedEvent, Simulator, Thread
from relaxc.schedule.pieces import DEFAULT_BANDWIDTH, window_bytes
from relaxc.schedule.timeline import Activity


class MessageRun(NamedTuple):
    """Messages with the same tag that follow one another on a link."""

    tag: Hashable
    within_node: bool
    sizes: list[int]
    bucket: int


class Links:
    """Simulates messages. `exchanges` has the start and end of each exchange. `message` is `Processor.message`."""

    def __init__(self, simulator: Simulator, network: Network, workers: int, message: LinearCost) -> None:
        self._simulator, self.network, self._workers, self._message = simulator, network, workers, message
        rate = network.rate if network.link.each else DEFAULT_BANDWIDTH
        self.window = window_bytes(rate, network.cost(workers <= network.per_machine).fixed)
        self.exchanges: list[tuple[float, float]] = []
        self._shared: dict[int, SharedLinks] = {}
        self._sent: dict[Hashable, dict[bool, float]] = defaultdict(dict)
        """When the messages with a tag were sent. True is the link within the node, False the one to other nodes."""
        self._out_free: dict[bool, float] = defaultdict(float)
        self._in_free: dict[bool, float] = defaultdict(float)
        """When the links are free."""
        self._all_reduce_ends = 0.0, 0.0
        """When the last two all-reduces end. Gloo runs two at a time."""

    def shared(self, exchange: ExchangePlan | None) -> SharedLinks:
        """How the messages of an exchange share the link of the node. None stands for messages to all workers."""
        shared = self._shared.get(id(exchange))
        if shared is None:
            shared = shared_links(exchange, self._workers, 0, self.network.per_machine)
            self._shared[id(exchange)] = shared
        return shared

    def _cost(self, run: MessageRun, sharing: float) -> tuple[float, float]:
        """The latency of messages and the seconds of their bytes. `sharing` workers share the link to other nodes."""
        cost = self.network.cost(run.within_node)
        return cost.fixed, cost.each * sum(run.sizes) * (1 if run.within_node else sharing)

    def send(self, run: MessageRun, sharing: float, exchange_start: float) -> None:
        """Send as soon as the link is free.

        When an exchange starts, the receiver tells the sender that it is ready. Gloo sends no bytes before this notice
        has arrived. So an exchange on the route `all` waits for the latency three times.
        """
        latency, seconds = self._cost(run, sharing)
        free = max(self._simulator.now, self._out_free[run.within_node])
        start = max(free, exchange_start + latency)
        self._out_free[run.within_node] = self._sent[run.tag][run.within_node] = end = start + seconds
        if start > free:
            self._simulator.spans.append(Activity("latency", free, start, "latency", run.bucket))
        self._simulator.spans.append(Activity("link", start, end, f"{sum(run.sizes)} bytes sent", run.bucket))
        self._copy(start, run.sizes)

    def receive(self, run: MessageRun, sharing: float) -> SimulatedEvent:
        """Return an event that happens when all messages have arrived."""
        latency, seconds = self._cost(run, sharing)
        own = self._sent[run.tag]
        sent = own.get(run.within_node, max(own.values(), default=self._simulator.now))
        self._in_free[run.within_node] = end = max(sent, self._in_free[run.within_node] + seconds)
        if end > sent + SAME_TIME:  # the link to this worker is slower or busier than the link from it
            self._simulator.spans.append(Activity("link", sent, end, f"{sum(run.sizes)} bytes received", run.bucket))
        self._simulator.spans.append(Activity("latency", end, end + latency, "latency", run.bucket))
        self._copy(end + latency, run.sizes)
        return self._simulator.at(end + latency)

    def _copy(self, start: float, sizes: list[int]) -> None:
        """Occupy a core with messages from the time `start` on."""

        def thread() -> Thread:
            yield self._simulator.at(start)
            yield Compute(seconds, "", "wire")

        if seconds := self._message.fixed * len(sizes) + self._message.each * sum(sizes):
            self._simulator.start(thread())

    def all_reduce(self, count: int, bucket: int) -> SimulatedEvent:
        """All-reduce `count` bytes. Two concurrent all-reduces overlap their latency, but share the bandwidth."""
        cost = all_reduce_cost(self.network, self._workers)
        start = max(self._simulator.now, self._out_free[False])
        end_if_alone = max(self._simulator.now, self._all_reduce_ends[0]) + cost.at(count)
        end = self._out_free[False] = max(end_if_alone, start + cost.each * count)
        self._all_reduce_ends = self._all_reduce_ends[1], end
        # The ring alternates between sending and waiting. The timeline has the sum of each.
        sent = start + cost.each * count * ring_utilization(self.network, self._workers)
        self._simulator.spans.append(Activity("link", start, sent, f"all-reduce of {count} bytes", bucket))
        self._simulator.spans.append(Activity("latency", sent, end, "latency", bucket))
        self._copy(start, [count // self._workers] * 4 * (self._workers - 1))  # both ends of each step of the ring
        return self._simulator.at(end)
