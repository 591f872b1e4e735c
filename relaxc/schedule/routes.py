"""The route of an exchange for one bucket: its pieces, its phases, and which workers send to which."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from msgspec.structs import replace

from relaxc.manifest import ExchangePlan, ProgramPlan
from relaxc.protocol.collectives.operations import Phase
from relaxc.protocol.collectives.routes import (
    NEIGHBOURLY,
    ROUTES,
    gather_phases,
    gather_tags,
    gathers,
    other_ranks,
    route_for,
)
from relaxc.protocol.message_layout import EXACT
from relaxc.protocol.parameters import Parameter
from relaxc.protocol.topology.registry import base_period, max_in_degree, rows
from relaxc.protocol.topology.topology import Topology, from_plain
from relaxc.schedule.pieces import Chunk, cut_apart, cut_pieces, cut_whole


def on_route(exchange: ExchangePlan, workers: int) -> ExchangePlan:
    """Return the exchange with the route that it takes among `workers`."""
    return replace(exchange, route=route_for(exchange.route, exchange.has_open_route, workers))


def on_routes(program: ProgramPlan, workers: int) -> ProgramPlan:
    return replace(
        program, transfers=tuple(replace(t, exchange=on_route(t.exchange, workers)) for t in program.transfers)
    )


def phases_of(
    exchange: ExchangePlan, workers: int, rank: int, targets: Sequence[int] = (), sources: Sequence[int] = ()
) -> tuple[tuple[Phase, ...], int]:
    """The phases of a piece, and how many tags it uses.

    For an exchange with neighbours, `targets` are the ranks to send to and `sources` the ranks to receive from. They
    may include this rank.
    """
    if not gathers(exchange.kind, exchange.encoded, exchange.route):
        route = ROUTES[exchange.route]
        return route.phases(rank, workers), route.tags
    if exchange.kind not in NEIGHBOURLY:
        targets = sources = other_ranks(rank, workers)
    has_decode_check = exchange.codec is not None and exchange.codec.has_decode_check
    receives_from, sends_to = [p for p in sources if p != rank], [p for p in targets if p != rank]
    return gather_phases(rank, receives_from, sends_to, has_decode_check), gather_tags(has_decode_check)


def max_peers(exchange: ExchangePlan, workers: int) -> int:
    """The largest number of workers that a worker receives encoded messages from at once, over all ranks and rounds."""
    if exchange.kind not in NEIGHBOURLY:
        return workers - 1
    return max_in_degree(from_plain(exchange.topology), workers)


def pieces_of(
    exchange: ExchangePlan, members: Sequence[Parameter], workers: int, piece_bytes: int
) -> tuple[tuple[Chunk, ...], ...]:
    """The pieces of an exchange with a codec, each as its chunks."""
    assert exchange.codec is not None
    layout = exchange.codec.layout
    if not is_gathered(exchange):
        return cut_pieces(members, layout, workers, piece_bytes)
    return (cut_apart if layout == EXACT else cut_whole)(members, layout, piece_bytes)


def is_gathered(exchange: ExchangePlan) -> bool:
    """Whether each worker decodes the messages of its peers itself. Otherwise the owner of each chunk does."""
    return gathers(exchange.kind, exchange.encoded, exchange.route)


@cache
def receivers_by_round(topology: Topology | None, workers: int) -> tuple[tuple[frozenset[int], ...], ...]:
    """By round and rank, the ranks that a worker sends to: all others where there is no topology."""
    if topology is None:
        ranks = frozenset(range(workers))
        return (tuple(ranks - {rank} for rank in range(workers)),)
    rounds = []
    for number in range(base_period(topology, workers)):
        receivers: list[set[int]] = [set() for _ in range(workers)]
        for rank, row in enumerate(rows(topology, workers, number, 0)):
            for peer, _ in row:
                receivers[peer] |= {rank} - {peer}
        rounds.append(tuple(map(frozenset, receivers)))
    return tuple(rounds)
