"""The schedule of a transfer for one bucket, a number of workers and one rank.

Fused kernels of a program may encode or decode the messages. The route's own kernels are then left out, and `encodes`
and `decodes` tell how to call the fused kernel instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from relaxc.kinds import Shape
from relaxc.manifest import ExchangePlan, TransferPlan
from relaxc.protocol.collectives.routes import DEFAULT_ROUTE, kernels_of, replaced_kernels
from relaxc.protocol.low_rank import factors_of
from relaxc.protocol.parameters import ITEM_BYTES, Parameter
from relaxc.schedule.actions import DIRECT_SUM_TAGS, Action, Chunks, Piece, bind, direct_sum_piece
from relaxc.schedule.pieces import Chunk
from relaxc.schedule.routes import is_gathered, phases_of, pieces_of


@dataclass(frozen=True, slots=True)
class MessageCall:
    """A call of a fused kernel that encodes or decodes messages."""

    piece: int
    ranges: Chunk
    buffers: tuple[int, ...]
    """The buffer of the message to encode, or the buffers of the messages to decode, in order."""
    own: int = -1
    """The position of this worker's own message among the messages to decode; -1 for none."""


@dataclass(frozen=True, slots=True)
class TransferSchedule:
    pieces: tuple[Piece, ...]
    encodes: tuple[MessageCall, ...]
    decodes: tuple[MessageCall, ...]
    dense_bytes: int
    """The bytes of the all-reduce of an uncompressed exchange, which has no pieces. A direct sum has pieces instead."""
    sent_bytes: int
    """The bytes that leave this worker each time. An all-reduce sends 2 (n - 1) / n of its buffer."""
    next_tag: int
    """The first tag for the next bucket."""


def schedule_transfer(
    transfer: TransferPlan, members: Sequence[Parameter], bucket: int, workers: int, rank: int, piece_bytes: int, *,
    targets: Sequence[int] = (), sources: Sequence[int] = (), first_tag: int = 0, avoids_rings: bool = False,
) -> TransferSchedule:  # fmt: skip
    """Schedule the exchange of a bucket with the parameters `members`, which have the same dtype.

    For an exchange with neighbours, `targets` are the ranks to send to and `sources` the ranks to receive from. They
    may include this rank. With `avoids_rings`, an uncompressed exchange is a direct sum and not an all-reduce.
    """
    exchange = transfer.exchange
    members = members_of(transfer, members)
    if exchange.codec is None:
        item_bytes = ITEM_BYTES[members[0].dtype] if transfer.is_gradient_exchange else members[0].real_bytes
        sums = [sum(each) for each in zip(*(dense_elements(exchange, p) for p in members), strict=True)]
        size = item_bytes * sum(sums)
        sent = 2 * (workers - 1) * size // workers
        if not (avoids_rings and workers > 1 and size > 0):
            return TransferSchedule((), (), (), size, sent, first_tag)
        direct = [
            direct_sum_piece(elements, item_bytes, workers, rank, first_tag + i * DIRECT_SUM_TAGS, bucket)
            for i, elements in enumerate(sums)
        ]
        return TransferSchedule(tuple(direct), (), (), 0, sent, first_tag + len(direct) * DIRECT_SUM_TAGS)
    layout, real_bytes = exchange.codec.layout, members[0].real_bytes
    phases, tags = phases_of(exchange, workers, rank, targets, sources)
    kernels = kernels_of(
        exchange.kind, exchange.route, exchange.feedback, exchange.encoded, exchange.codec.has_decode_check
    )
    external = replaced_kernels(transfer.sends_from, transfer.receives_into)
    reuses = exchange.route == DEFAULT_ROUTE and not is_gathered(exchange)
    bound = [
        bind(phases, kernels, Chunks(chunks, layout, real_bytes), rank, first_tag + i * tags, bucket, external, reuses)
        for i, chunks in enumerate(pieces_of(exchange, members, workers, piece_bytes))
    ]
    pieces = tuple(piece for piece, _ in bound)
    calls = [(number, action) for number, (_, actions) in enumerate(bound) for action in actions]
    return TransferSchedule(
        pieces,
        tuple(_message_call(number, action) for number, action in calls if action.buffer >= 0),
        tuple(_message_call(number, action) for number, action in calls if action.buffer < 0),
        0,
        sum(piece.sent for piece in pieces),
        first_tag + tags * len(pieces),
    )


def dense_elements(exchange: ExchangePlan, parameter: Parameter) -> tuple[int, ...]:
    """The elements of a parameter in each uncompressed sum: all elements, or the elements of two low-rank factors."""
    if not exchange.rank:
        return (parameter.elements,)
    factors = factors_of(parameter.shape, exchange.rank)
    return factors.p, factors.q


def members_of(transfer: TransferPlan, members: Sequence[Parameter]) -> Sequence[Parameter]:
    """The value that is exchanged for each parameter: the tensor, or a single scalar."""
    is_scalar = transfer.shape == Shape.PARAMETER_SCALAR
    return [replace(p, shape=(), unsharded_shape=None) for p in members] if is_scalar else members


def _message_call(piece: int, action: Action) -> MessageCall:
    return MessageCall(piece, action.ranges, (action.buffer,) if action.buffer >= 0 else action.inputs, action.own)
