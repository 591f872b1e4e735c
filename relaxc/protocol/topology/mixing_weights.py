"""The neighbours and the mixing weights of one worker in a round of a topology.

`seed` is the seed of the plan. In a directed topology a worker receives from its in-neighbours and sends to its
out-neighbours. In all others they are the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from relaxc.protocol.topology.registry import Row, directed, rows
from relaxc.protocol.topology.topology import Topology

if TYPE_CHECKING:
    from numpy.typing import NDArray


def weights(topology: Topology, workers: int, round: int, seed: int, rank: int) -> Row:
    """The row of this worker in the mixing matrix: (peer, weight) in rank order, for nonzero weights."""
    return rows(topology, workers, round, seed)[rank]


def self_weight(topology: Topology, workers: int, round: int, seed: int, rank: int) -> float:
    """W[rank, rank]."""
    return dict(weights(topology, workers, round, seed, rank))[rank]


def in_neighbours(topology: Topology, workers: int, round: int, seed: int, rank: int) -> tuple[int, ...]:
    """The ranks that this worker receives from, in order."""
    return tuple(peer for peer, _ in weights(topology, workers, round, seed, rank) if peer != rank)


def out_neighbours(topology: Topology, workers: int, round: int, seed: int, rank: int) -> tuple[int, ...]:
    """The ranks that this worker sends to, in order."""
    if not directed(topology):
        return in_neighbours(topology, workers, round, seed, rank)
    matrix_rows = rows(topology, workers, round, seed)
    return tuple(peer for peer in range(workers) if peer != rank and any(j == rank for j, _ in matrix_rows[peer]))


def matrix(topology: Topology, workers: int, round: int, seed: int) -> NDArray[Any]:
    """The mixing matrix W, of shape (workers, workers) in f64."""
    import numpy as np

    w = np.zeros((workers, workers))
    for rank, row in enumerate(rows(topology, workers, round, seed)):
        for peer, weight in row:
            w[rank, peer] = weight
    return w
