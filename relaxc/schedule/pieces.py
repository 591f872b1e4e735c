"""Divides an encoded bucket into pieces, which pass through encoding, link and decoding one after the other.

A piece takes at most about `piece_bytes` of encoded data from the range of each owner. When many workers send larger
messages at once, they congest the receiver's link (incast). Smaller messages cost more calls. Borders of pieces are
borders of blocks, so they never change a result. A run that is one block (protocol/message_layout.py) is never divided.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

from relaxc.protocol.message_layout import Layout
from relaxc.protocol.ownership import shares
from relaxc.protocol.parameters import Parameter

PIECE_SECONDS = 0.001
"""The approximate time to send a message of the usual size at 1 Gbit/s."""
MAX_PIPELINE_DEPTH = 8


@dataclass(frozen=True, slots=True)
class Range:
    """The elements [first, first + elements) of a parameter. `first` is the border of a block."""

    parameter: int
    first: int
    elements: int


Chunk = tuple[Range, ...]
"""The ranges of a piece that one rank owns."""


def pipeline_depth(latency: float) -> int:
    """Return how many more pieces a worker sends before it waits for the answer to the first.

    `latency` is the one-way delay of the link in seconds. A deep pipeline is faster if the latency is high, and
    slower if it is low (docs/explanation/decisions.md). The depth never changes a result.
    """
    return min(max(int(latency / PIECE_SECONDS), 1), MAX_PIPELINE_DEPTH)


def cut_pieces(
    parameters: Sequence[Parameter], layout: Layout, workers: int, piece_bytes: int
) -> tuple[tuple[Chunk, ...], ...]:
    """The pieces of a bucket, each with one chunk per worker."""
    by_owner = [_cut_ranges(ranges, parameters, layout, piece_bytes) for ranges in _owned(parameters, layout, workers)]
    count = max(map(len, by_owner), default=0)
    return tuple(tuple(chunks[i] if i < len(chunks) else () for chunks in by_owner) for i in range(count))


def cut_whole(parameters: Sequence[Parameter], layout: Layout, piece_bytes: int) -> tuple[tuple[Chunk, ...], ...]:
    """The pieces of an exchange without owners, each with a single chunk."""
    ranges = [Range(p.number, 0, p.elements) for p in parameters if p.elements]
    return tuple((chunk,) for chunk in _cut_ranges(ranges, parameters, layout, piece_bytes))


def cut_apart(
    parameters: Sequence[Parameter], layout: Layout, piece_bytes: int, large: int
) -> tuple[tuple[Chunk, ...], ...]:
    """As `cut_whole`, but a parameter of `large` bytes or more shares no piece with others. So its messages are
    contiguous in memory and need not be copied."""
    separate = [p for p in parameters if layout.bytes_of(p.elements, p.real_bytes) >= large]
    groups = [*([p] for p in separate), [p for p in parameters if p not in separate]]
    return tuple(piece for group in groups for piece in cut_whole(group, layout, piece_bytes))


def _owned(parameters: Sequence[Parameter], layout: Layout, workers: int) -> list[list[Range]]:
    """The ranges that each rank owns."""
    by_owner: list[list[Range]] = [[] for _ in range(workers)]
    for p in parameters:
        for ranges, (first, end) in zip(by_owner, shares(p.number, p.elements, layout, workers), strict=True):
            if end > first:
                ranges.append(Range(p.number, first, end - first))
    return by_owner


def _cut_ranges(
    ranges: Sequence[Range], parameters: Sequence[Parameter], layout: Layout, piece_bytes: int
) -> list[Chunk]:
    """Divide ranges into chunks of about equal size with at most about `piece_bytes` each."""
    real = {p.number: p.real_bytes for p in parameters}
    bytes_of = cache(layout.bytes_of)  # many parameters have the same shape
    total = sum(bytes_of(r.elements, real[r.parameter]) for r in ranges)
    count = -(-total // piece_bytes)
    chunks: list[list[Range]] = []
    room = 0.0
    for range_ in ranges:
        first, end = range_.first, range_.first + range_.elements
        while first < end:
            if room <= 0:
                chunks.append([])
                # A chunk that is too large makes the next one smaller. This is left out for runs that can't be divided,
                # since their excess may be larger than several chunks.
                room = total / count + (room if layout.unit == "block" else 0)
            elements = _elements_for(room, end - first, layout, real[range_.parameter])
            chunks[-1].append(Range(range_.parameter, first, elements))
            room -= bytes_of(elements, real[range_.parameter])
            first += elements
    return [tuple(chunk) for chunk in chunks]


def _elements_for(room: float, remaining: int, layout: Layout, real_bytes: int) -> int:
    """How many of the `remaining` elements to put into `room` bytes, in whole blocks and at least one."""
    if layout.unit != "block":
        return remaining
    return min(remaining, math.ceil(room / layout.block_bytes(layout.block, real_bytes)) * layout.block)


def chunk_bytes(chunk: Chunk, layout: Layout, real_bytes: int) -> int:
    counts = Counter(r.elements for r in chunk)
    return sum(count * layout.bytes_of(elements, real_bytes) for elements, count in counts.items())
