"""The cost of an exchange for one worker: seconds of encoding, link and decoding, linear in the size of a bucket.

The model simplifies. All workers do the same amount of work, although an owner may have a little more than others.
Links are full duplex, and the messages of one phase are sent together, so a phase has the largest latency of its
messages once. The workers of a node send at the same time and share its link. The matrix products of `lowrank`, and
blocks that a decode check resends, are not counted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache

from relaxc.manifest import CodecPlan, ExchangePlan, TransferPlan
from relaxc.planner.cost.links import LinkCost, all_reduce_cost, encoded_bytes, link_cost
from relaxc.planner.cost.network import CodecCost, LinearCost, Network
from relaxc.protocol.collectives.operations import Phase, Run
from relaxc.protocol.collectives.routes import NEIGHBOURLY, gather_phases, relay_phases, route_of
from relaxc.protocol.message_layout import EXACT, Layout
from relaxc.protocol.parameters import ITEM_BYTES, Parameter
from relaxc.protocol.topology.topology import from_plain
from relaxc.schedule.routes import is_gathered, layout_of, max_degrees
from relaxc.schedule.transfers import dense_elements, members_of


@dataclass(frozen=True, slots=True)
class KernelCalls:
    """The number of calls of a kind of kernel, and the tensors that they process together, where a chunk is a part."""

    calls: int
    tensors: float


@dataclass(frozen=True, slots=True)
class KernelWork:
    """The kernels that a worker runs for one bucket."""

    encodes: KernelCalls
    decodes: KernelCalls
    packs: KernelCalls
    """Writing messages of uncompressed values."""
    unpacks: KernelCalls
    """Reading messages of uncompressed values."""


def kernel_work(exchange: ExchangePlan, workers: int) -> KernelWork:
    """Count the kernels of an exchange. Raise KeyError for an unknown route."""
    if not is_gathered(exchange):
        return _routed_work(exchange.route, workers)
    peers = workers - 1
    if exchange.kind in NEIGHBOURLY:
        peers = max_degrees(from_plain(exchange.topology), workers)[0]
    has_check = exchange.codec is not None and exchange.codec.has_decode_check
    return _gathered_work(exchange.kind == "relay", peers, has_check)


@cache
def _gathered_work(relay: bool, peers: int, has_check: bool) -> KernelWork:
    ranks = range(1, peers + 1)
    return _count(relay_phases(0, ranks) if relay else gather_phases(0, ranks, ranks, has_check), 1)


@cache
def _routed_work(route: str, workers: int) -> KernelWork:
    return _count(route_of(route).phases(0, workers), workers)


def _count(phases: Sequence[Phase], chunks: int) -> KernelWork:
    """Count the kernels of rank 0, where a tensor has so many chunks."""
    runs = [operation for phase in phases for operation in phase if isinstance(operation, Run)]
    outputs = [run.output for run in runs if run.output is not None and run.output.kind != "check"]
    inputs = [[message for _, message in run.inputs] for run in runs if run.inputs]
    return KernelWork(
        _calls([1 for message in outputs if not message.exact], chunks),
        _calls([len(messages) for messages in inputs if not messages[0].exact], chunks),
        _calls([1 for message in outputs if message.exact], chunks),
        _calls([len(messages) for messages in inputs if messages[0].exact], chunks),
    )


def _calls(messages: Sequence[int], chunks: int) -> KernelCalls:
    return KernelCalls(len(messages), sum(messages) / chunks)


MEMORY_RATE = 4e9
"""Bytes per second that a kernel reads and writes, where no codec was measured. About the copy rate of one core."""
CALL_SECONDS = 2e-6
"""Seconds for each call of a kernel, where no codec was measured."""
UNCOMPRESSED = "exact"
"""The name of uncompressed values in Network.codec_costs."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The seconds that a bucket keeps a worker's encoder, link and decoder busy."""

    encode: float = 0.0
    link: float = 0.0
    decode: float = 0.0

    def __add__(self, other: Cost) -> Cost:
        return Cost(self.encode + other.encode, self.link + other.link, self.decode + other.decode)

    @property
    def alone(self) -> float:
        """The time from start to end where nothing else is exchanged."""
        return self.encode + self.link + self.decode


NO_COST = Cost()


def total(costs: Iterable[Cost]) -> Cost:
    return sum(costs, NO_COST)


def exchange_cost(exchange: ExchangePlan, members: Sequence[Parameter], workers: int, network: Network) -> Cost:
    """The cost of exchanging a bucket with these parameters."""
    return price_of(exchange, workers, network).of(members)


def arithmetic_members(transfer: TransferPlan, members: Sequence[Parameter]) -> Sequence[Parameter]:
    """What a program sends of the parameters. Programs send values in the type of their arithmetic, f32 or f64."""
    return [replace(p, dtype="f64" if p.real_bytes == 8 else "f32") for p in members_of(transfer, members)]


@dataclass(frozen=True, slots=True)
class Price:
    """The cost of an exchange as a fixed part for each bucket, and a part that each parameter adds."""

    exchange: ExchangePlan
    workers: int
    links: LinkCost
    encode: float = 0.0
    """Seconds per element."""
    decode: float = 0.0
    """Seconds per element."""
    fixed: Cost = NO_COST

    def of(self, members: Sequence[Parameter]) -> Cost:
        return self.fixed + total(map(self.added, members))

    def added(self, parameter: Parameter) -> Cost:
        exchange, elements = self.exchange, parameter.elements
        if exchange.codec is None:
            return Cost(link=self.links.exact * dense_elements(exchange, parameter) * ITEM_BYTES[parameter.dtype])
        encoded = self.links.encoded * encoded_bytes(exchange, parameter, self.workers)
        exact = self.links.exact * EXACT.bytes_of(elements, parameter.real_bytes)
        return Cost(self.encode * elements, encoded + exact, self.decode * elements)


def price_of(exchange: ExchangePlan, workers: int, network: Network) -> Price:
    """Raise KeyError for an unknown route."""
    if exchange.codec is None:
        cost = all_reduce_cost(network, workers)
        latency = cost.fixed * (2 if exchange.rank else 1)  # `lowrank` sums its two factors one after the other
        return Price(exchange, workers, LinkCost(latency, 0.0, cost.each), fixed=Cost(link=latency))
    work, links = kernel_work(exchange, workers), link_cost(exchange, workers, network)
    codec = codec_cost(exchange.codec, network)
    plain = network.codec_costs.get(UNCOMPRESSED) or _estimated(EXACT)
    return Price(
        exchange, workers, links,
        work.encodes.tensors * codec.encode.each + work.packs.tensors * plain.encode.each,
        work.decodes.tensors * codec.decode.each + work.unpacks.tensors * plain.decode.each,
        Cost(
            work.encodes.calls * codec.encode.fixed + work.packs.calls * plain.encode.fixed, links.fixed,
            work.decodes.calls * codec.decode.fixed + work.unpacks.calls * plain.decode.fixed,
        ),
    )  # fmt: skip


def codec_cost(codec: CodecPlan, network: Network) -> CodecCost:
    """The measured cost where the network has it, or else an estimate from the bytes that are read and written."""
    return network.codec_costs.get(codec.text) or _estimated(layout_of(codec))


@cache
def _estimated(layout: Layout) -> CodecCost:
    elements = 1 << 16
    cost = LinearCost(CALL_SECONDS, (4 + layout.bytes_of(elements) / elements) / MEMORY_RATE)
    return CodecCost(cost, cost)
