"""The exchanges of a program: how often they run and round values, and which numbers of workers they allow."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from relaxc.compiler.analysis.async_blocks import async_blocks_of
from relaxc.compiler.analysis.summary import split_gradient_exchange
from relaxc.compiler.ir.program import (
    EXACT,
    After,
    Assign,
    Body,
    Codec,
    Constant,
    Encode,
    Every,
    Exchange,
    Let,
    PhaseBlock,
    Read,
    Statement,
    exchanges,
    flattened,
    subexpressions,
)
from relaxc.compiler.ir.shapes import infer_types, type_of
from relaxc.kinds import Shape
from relaxc.protocol.collectives.routes import NEIGHBOURLY, ROUTES, gathers, route_for
from relaxc.protocol.topology.registry import unsupported_size
from relaxc.protocol.topology.topology import Topology


@dataclass(frozen=True, slots=True)
class Sent:
    """An exchange and the encoding and frequency of its messages."""

    exchange: Exchange
    codec: Codec | None
    """None for uncompressed values in an all-reduce."""
    coded: bool
    """Whether the program encodes the value itself, with `encode`."""
    share: float | None
    """The share of iterations in which it runs. None where only a run can tell."""
    is_scalar: bool = False
    """Whether it sends one scalar for each parameter."""


def sent_in(body: Body, phase_block: str) -> tuple[Sent, ...]:
    """The exchanges of a body in one of its `phase` blocks, in the order in which they start."""
    return tuple(_sent_in(body, 1.0, phase_block))


def _sent_in(body: Body, share: float | None, phase_block: str | None) -> Iterator[Sent]:
    lets = {s.name: s for s in flattened(body.statements) if isinstance(s, Let)}
    types, asynchronous = infer_types(body), async_blocks_of(body.statements).exchanges
    for sent in _sent(body.statements, lets, share, phase_block):
        known_share = None if sent.exchange.encoding_id in asynchronous else sent.share
        yield replace(sent, share=known_share, is_scalar=type_of(sent.exchange, types).shape is Shape.PARAMETER_SCALAR)


def _sent(
    statements: tuple[Statement, ...], lets: dict[str, Let], share: float | None, phase_block: str | None
) -> Iterator[Sent]:
    """The exchanges in these statements. `phase_block` None includes all `phase` blocks."""
    for statement in statements:
        match statement:
            case Let(value=value) | Assign(value=value):
                for e in subexpressions(value):
                    if isinstance(e, Exchange):
                        encoding = _encoding(e, lets)
                        codec = e.codec if encoding is None else encoding.codec
                        yield Sent(e, codec, encoding is not None, share)
            case Every(body=inner, period=period):
                constant = isinstance(period, Constant) and share is not None
                inner_share = share / period.value if constant else None  # type: ignore[union-attr,operator]
                yield from _sent(inner, lets, inner_share, None)
            case After(body=inner):
                yield from _sent(inner, lets, share, None)
            case PhaseBlock(name=name, body=inner) if phase_block is None or name == phase_block:
                yield from _sent(inner, lets, share, None)


def _encoding(e: Exchange, lets: dict[str, Let]) -> Encode | None:
    value = lets[e.value.name].value if isinstance(e.value, Read) and e.value.name in lets else e.value
    return value if isinstance(value, Encode) else None


def all_exchanges(body: Body) -> tuple[Exchange, ...]:
    return tuple(exchanges(body.statements))


def _gathers(sent: Sent) -> bool:
    return gathers(sent.exchange.kind, sent.coded, sent.exchange.route)


def is_with_neighbours(sent: Sent) -> bool:
    return sent.exchange.kind in NEIGHBOURLY


def near_codecs(body: Body, topology: Topology) -> tuple[Codec, ...]:
    """The codecs of mixes over a topology that decode with a reference value (`receive near`)."""
    lets = {s.name: s for s in flattened(body.statements) if isinstance(s, Let)}
    sent = _sent(body.statements, lets, None, None)
    codecs = (s.codec for s in sent if s.exchange.topology == topology and s.codec is not None and s.codec.near)
    return tuple(dict.fromkeys(codecs))


def native_gradient(body: Body) -> Exchange | None:
    """The exchange of gradients that runs bucket by bucket during backward, where the body begins with one."""
    gradient, _ = split_gradient_exchange(body.statements)
    return None if gradient is None else gradient.exchange


def roundings(sent: Sent, workers: int) -> int:
    """How often a value is encoded between a worker's contribution and the result."""
    if sent.exchange.matrix_rank:
        return 1
    if sent.codec is None or sent.codec == EXACT:
        return 0
    route = route_for(sent.exchange.route, sent.exchange.has_open_route, workers)
    return 1 if _gathers(sent) else ROUTES[route].encodings


def impossible_counts(body: Body, workers: Sequence[int]) -> dict[int, str]:
    """The numbers of workers with which a topology does not work, and why."""
    topologies = [e.topology for e in all_exchanges(body) if e.topology is not None]
    return {n: why for n in workers for topology in topologies if (why := unsupported_size(topology, n)) is not None}
