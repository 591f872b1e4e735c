"""The peers of this worker in each round of an exchange, and their mixing weights."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import lru_cache

from relaxc.manifest import ExchangePlan
from relaxc.protocol.topology.mixing_weights import out_neighbours, weights
from relaxc.protocol.topology.registry import changes, has_dynamic_pairs, neighbours
from relaxc.protocol.topology.topology import Topology, from_plain


@dataclass(frozen=True)
class Peers:
    """The ranks that this worker sends to, and the ranks whose values it sums, itself included, in rank order.

    `weights` belong to `receive_from`. All fields are empty for a mean or a sum over all workers.
    """

    send_to: tuple[int, ...] = ()
    receive_from: tuple[int, ...] = ()
    weights: tuple[float, ...] = ()


ALL_RANKS = Peers()


class PeerSchedule:
    """The peers of one exchange in each round."""

    def __init__(self, exchange: ExchangePlan, workers: int, rank: int, seed: int) -> None:
        self.rank = rank
        self._workers, self._seed = workers, seed
        self._topology = None if exchange.topology is None else from_plain(exchange.topology)
        self.changing = self._topology is not None and changes(self._topology)
        """Whether the peers differ between rounds."""
        self.candidates: tuple[int, ...] | None = None
        """With `ready_pairs`, the neighbours of which any ready one becomes the peer. Otherwise None."""
        if self._topology is not None and has_dynamic_pairs(self._topology):
            self.candidates = neighbours(self._topology, workers, rank)

    def round_of(self, round: int) -> int:
        """`round`, or 0 if all rounds have the same peers."""
        return round if self.changing else 0

    def peers_at(self, round: int) -> Peers:
        if self._topology is None:
            return ALL_RANKS
        return _peers(self._topology, self.round_of(round), self._workers, self.rank, self._seed)

    @property
    def encode_only(self) -> Peers:
        """Peers for encoding a message before the real peers are known."""
        return ALL_RANKS if self._topology is None else Peers((), (self.rank,), (1.0,))

    def connected_peers(self, round: int) -> frozenset[int]:
        """The ranks that must take part for this worker's exchange to complete: its peers, their peers, and so on."""
        if self._topology is None:
            return frozenset(range(self._workers))
        return _connected_component(self._topology, self.round_of(round), self._workers, self.rank, self._seed)

    def has_to_ask(self, rank: int, round: int, lost: Collection[int]) -> bool:
        """Whether this worker has to find out if `rank` is alive.

        Only the neighbours of `rank` do so, since other workers may have no route to it. If all its neighbours are
        lost, every worker asks.
        """
        if self._topology is None or self.candidates is not None:
            return True
        peers = _peers(self._topology, self.round_of(round), self._workers, rank, self._seed)
        left = {*peers.send_to, *peers.receive_from} - {rank, *lost}
        return self.rank in left or not left

    def peers_among(self, round: int, alive: Collection[int]) -> Peers | None:
        """The peers of a round among the ranks that are alive. The weights of the others go to this worker itself.

        Returns None if the exchange is a mean or a sum and a rank is lost. With `ready_pairs`, `alive` are the ranks
        that were matched.
        """
        if self.candidates is not None:
            matched = tuple(sorted({self.rank, *alive}))
            return Peers(tuple(r for r in alive if r != self.rank), matched, (1 / len(matched),) * len(matched))
        if self._topology is None:
            return ALL_RANKS if len(alive) == self._workers else None
        peers = self.peers_at(round)
        weight_of = dict(zip(peers.receive_from, peers.weights, strict=True))
        missing_weight = sum(weight for rank, weight in weight_of.items() if rank not in alive)
        if missing_weight == 0 and set(peers.send_to) <= set(alive):
            return peers
        weight_of = {r: w + missing_weight * (r == self.rank) for r, w in weight_of.items() if r in alive}
        return Peers(tuple(r for r in peers.send_to if r in alive), tuple(weight_of), tuple(weight_of.values()))


@lru_cache(maxsize=1024)
def _peers(topology: Topology, round: int, workers: int, rank: int, seed: int) -> Peers:
    row = weights(topology, workers, round, seed, rank)
    send_to = out_neighbours(topology, workers, round, seed, rank)
    return Peers(send_to, tuple(peer for peer, _ in row), tuple(weight for _, weight in row))


@lru_cache(maxsize=1024)
def _connected_component(topology: Topology, round: int, workers: int, rank: int, seed: int) -> frozenset[int]:
    neighbours_of: dict[int, set[int]] = {r: set() for r in range(workers)}
    for r in range(workers):
        for peer, _ in weights(topology, workers, round, seed, r):
            neighbours_of[r].add(peer)
            neighbours_of[peer].add(r)
    component, unvisited = {rank}, [rank]
    while unvisited:
        new = neighbours_of[unvisited.pop()] - component
        component |= new
        unvisited += new
    return frozenset(component)
