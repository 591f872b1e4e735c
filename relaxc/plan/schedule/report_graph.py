"""Builds the graph along which workers forward their reports. It has the topology's edges, in both directions.

In each *hop*, a worker passes all that it has heard to its peers. On a ring of 8 workers, these are its two neighbours,
and all workers have all reports after 4 hops. A plan without a topology sends to all workers, and needs one hop.
"""

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import NamedTuple

from relaxc.plan.manifest import Manifest
from relaxc.plan.topology.registry import rows
from relaxc.plan.topology.topology import from_plain


class ReportGraph(NamedTuple):
    peers: list[int]
    """The workers with which this worker swaps its reports."""
    hops: int
    """The diameter of the graph."""


def report_graph(manifest: Manifest, workers: int, rank: int) -> ReportGraph:
    """Return the peers of `rank`, in a graph that gains the topologies' edges round by round until it is connected.

    Without a topology, or if the topologies never connect all workers, return the complete graph.
    """
    topologies = {from_plain(exchange.topology) for exchange in manifest.exchanges if exchange.topology is not None}
    neighbours = [{worker} for worker in range(workers)]
    for round in range(workers if topologies else 0):
        edges = sum(map(len, neighbours))
        for topology in topologies:
            for worker, row in enumerate(rows(topology, workers, round, manifest.seed)):
                for peer, _ in row:
                    neighbours[worker].add(peer)
                    neighbours[peer].add(worker)
        has_new_edges = sum(map(len, neighbours)) > edges
        if has_new_edges and (hops := _diameter(neighbours)):
            return ReportGraph(sorted(neighbours[rank] - {rank}), hops)
    return ReportGraph([worker for worker in range(workers) if worker != rank], 1)


def _diameter(neighbours: Sequence[set[int]]) -> int | None:
    """Return the hops after which each worker has heard from all, or None if the graph isn't connected."""
    everyone = (1 << len(neighbours)) - 1
    heard = [1 << worker for worker in range(len(neighbours))]  # a bit for each worker whose report has arrived
    hops = 0
    while any(each != everyone for each in heard):
        before, heard = heard, [reduce(or_, (heard[peer] for peer in peers)) for peers in neighbours]
        if heard == before:
            return None
        hops += 1
    return hops
