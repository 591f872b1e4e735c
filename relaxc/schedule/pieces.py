"""Divides a large encoded bucket into pieces, which pass through encoding, link and decoding one after the other.

Most buckets are one piece. A bucket holds whole parameters, so it may be much larger than its limit, as with an
embedding. Its pieces then keep the memory of messages small. Borders of pieces are borders of blocks, so they never
change a result. A run that is one block (protocol/message_layout.py) is never divided.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from relaxc.protocol.message_layout import Layout
from relaxc.protocol.ownership import shares
from relaxc.protocol.parameters import ITEM_BYTES, Parameter

DEFAULT_BANDWIDTH = 10e9
"""The bits per second for which the window is sized if nothing is known about the link."""
SHARE_TO_SEND_APART = 1 / 32
"""A parameter of at least this share of a piece is sent separately in `cut_apart`, which saves a copy."""


@dataclass(frozen=True, slots=True)
class Range:
    """The elements [first, first + elements) of a parameter. `first` is the border of a block."""

    parameter: int
    first: int
    elements: int


Chunk = tuple[Range, ...]
"""The ranges of a piece that one rank owns."""


def window_bytes(bandwidth: float, latency: float) -> int:
    """Return the bytes that a worker sends before it waits for an answer: the rate times the round trip.

    `bandwidth` is in bits per second, and `latency` is the one-way delay in seconds. The window never changes a result.
    """
    return int(bandwidth / 8 * 2 * latency)


def pipeline_depth(window: int, sizes: Sequence[int]) -> int:
    """Return how many pieces of an exchange fill the window, as runtime/engine/exchange_queue.cpp does."""
    return 1 + window * len(sizes) // (1 + sum(sizes))


def cut_pieces(
    parameters: Sequence[Parameter], layout: Layout, workers: int, piece_bytes: int
) -> tuple[tuple[Chunk, ...], ...]:
    """The pieces of a bucket, each with one chunk per worker. `piece_bytes` counts the bytes of parameters."""
    return _cut(_owned(parameters, layout, workers), parameters, layout, piece_bytes)


def cut_whole(parameters: Sequence[Parameter], layout: Layout, piece_bytes: int) -> tuple[tuple[Chunk, ...], ...]:
    """The pieces of an exchange without owners, each with a single chunk."""
    return _cut([[Range(p.number, 0, p.elements) for p in parameters]], parameters, layout, piece_bytes)


def cut_apart(parameters: Sequence[Parameter], layout: Layout, piece_bytes: int) -> tuple[tuple[Chunk, ...], ...]:
    """As `cut_whole`, but a large parameter shares no piece with others. So its messages are contiguous in memory and
    need not be copied."""
    separate = [p for p in parameters if p.bytes >= SHARE_TO_SEND_APART * piece_bytes]
    groups = [*([p] for p in separate), [p for p in parameters if p not in separate]]
    return tuple(piece for group in groups for piece in cut_whole(group, layout, piece_bytes))


def full_bytes(parameters: Sequence[Parameter]) -> int:
    """The bytes of the whole parameters, also if they are sharded."""
    return sum(p.full_elements * ITEM_BYTES[p.dtype] for p in parameters)


def _owned(parameters: Sequence[Parameter], layout: Layout, workers: int) -> list[list[Range]]:
    """The ranges that each rank owns."""
    by_owner: list[list[Range]] = [[] for _ in range(workers)]
    for p in parameters:
        for ranges, (first, end) in zip(by_owner, shares(p.number, p.elements, layout, workers), strict=True):
            if end > first:
                ranges.append(Range(p.number, first, end - first))
    return by_owner


def _cut(
    by_owner: Sequence[Sequence[Range]], parameters: Sequence[Parameter], layout: Layout, piece_bytes: int
) -> tuple[tuple[Chunk, ...], ...]:
    count = -(-full_bytes(parameters) // piece_bytes)
    pieces = zip(*(_divide(ranges, layout, count) for ranges in by_owner), strict=True)
    return tuple(chunks for chunks in pieces if any(chunks))


def _divide(ranges: Sequence[Range], layout: Layout, count: int) -> list[Chunk]:
    """Divide ranges into `count` chunks of about equal size. Some chunks are empty if there are few blocks."""
    chunks: list[list[Range]] = [[] for _ in range(count)]
    total, done = sum(r.elements for r in ranges), 0
    for range_ in ranges:
        first, end, block = range_.first, range_.first + range_.elements, layout.block_of(range_.elements)
        while first < end:
            number = done * count // total
            room = -(-(number + 1) * total // count) - done
            elements = min(end - first, -(-room // block) * block)
            chunks[number].append(Range(range_.parameter, first, elements))
            first, done = first + elements, done + elements
    return [tuple(chunk) for chunk in chunks]


def chunk_bytes(chunk: Chunk, layout: Layout, real_bytes: int) -> int:
    counts = Counter(r.elements for r in chunk)
    return sum(count * layout.bytes_of(elements, real_bytes) for elements, count in counts.items())
