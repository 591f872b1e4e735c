"""The edges of each topology by number of workers and round.

An edge (i, j) with i < j is undirected. An arrow (i, j) is directed: worker i receives from worker j. A worker without
an edge keeps its own value. The exponential graphs come from Ying et al. 2021; shift_one comes from Bagua.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import combinations
from math import isqrt

from relaxc.protocol.random_numbers import permutation

Edge = tuple[int, int]
Edges = tuple[Edge, ...]

PAIRS = 1
"""Separates the random numbers of `random_pairs` from others with the same seed."""


def ring(workers: int) -> Edges:
    return simple((r, (r + 1) % workers) for r in range(workers))


def chain(workers: int) -> Edges:
    return tuple((r, r + 1) for r in range(workers - 1))


def star(workers: int) -> Edges:
    """All workers are connected to worker 0."""
    return tuple((0, r) for r in range(1, workers))


def torus_shape(workers: int) -> tuple[int, int]:
    """The rows and columns of the torus that is nearest to a square; (1, workers) for a prime."""
    rows = next(r for r in range(isqrt(workers), 0, -1) if workers % r == 0)
    return rows, workers // rows


def torus(workers: int) -> Edges:
    """Ranks are numbered row by row. In a row or column of two workers there is one edge, not two."""
    rows, columns = torus_shape(workers)
    cells = [(row, column) for row in range(rows) for column in range(columns)]
    right = ((row * columns + column, row * columns + (column + 1) % columns) for row, column in cells)
    below = ((row * columns + column, (row + 1) % rows * columns + column) for row, column in cells)
    return simple((*right, *below))


def hypercube(workers: int) -> Edges:
    """Connects ranks that differ in one bit. `workers` is a power of two."""
    return simple((r, r ^ 1 << bit) for r in range(workers) for bit in range(hops(workers)))


def complete(workers: int) -> Edges:
    return tuple(combinations(range(workers), 2))


def hops(workers: int) -> int:
    """The number of powers of two below `workers`: ceil(log2(workers))."""
    return (workers - 1).bit_length()


def exponential(workers: int) -> Edges:
    """Arrows: rank r receives from r + 1, r + 2, r + 4, ... modulo `workers`."""
    return tuple((r, (r + (1 << hop)) % workers) for r in range(workers) for hop in range(hops(workers)))


def one_peer_exponential(workers: int, round: int) -> Edges:
    """Arrows: in each round all workers use one distance of the exponential graph, in turn."""
    if workers == 1:
        return ()
    hop = 1 << round % hops(workers)
    return tuple((r, (r + hop) % workers) for r in range(workers))


def shift_one(workers: int, round: int) -> Edges:
    """Pairs worker r of the first half with worker r + round of the second half.

    With an odd number the first half has one worker more, and one worker is alone in each round.
    """
    half = (workers + 1) // 2
    pairs = ((r, half + (r + round) % half) for r in range(half))
    return tuple(pair for pair in pairs if pair[1] < workers)


def random_pairs(workers: int, round: int, seed: int) -> Edges:
    """Draws a matching from the seed and the round; all are equally likely. With an odd number one worker is alone."""
    order = permutation(workers, seed, PAIRS, round)
    return simple(zip(order[::2], order[1::2], strict=False))


def simple(pairs: Iterable[Edge]) -> Edges:
    """Remove duplicate pairs and pairs of a worker with itself."""
    return tuple(sorted({(min(pair), max(pair)) for pair in pairs if pair[0] != pair[1]}))
