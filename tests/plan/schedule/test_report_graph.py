"""Reports travel along the topology of the plan."""

import pytest

from relaxc.plan.schedule.report_graph import report_graph
from relaxc.predict.ranking import manifest_of


@pytest.mark.parametrize(
    ("topology", "peers", "hops"),
    [
        ("ring", [1, 15], 8),
        ("hypercube", [1, 2, 4, 8], 4),
        ("one_peer_exponential", [1, 15], 8),
        ("complete", list(range(1, 16)), 1),
    ],
)
def test_the_peers_are_the_neighbours(topology: str, peers: list[int], hops: int) -> None:
    assert report_graph(manifest_of(f"relax weights {{ topology = {topology} }}"), 16, 0) == (peers, hops)


def test_changing_pairs_give_a_sparse_graph_on_which_all_workers_agree() -> None:
    manifest = manifest_of("relax weights { topology = random_pairs }")
    graphs = [report_graph(manifest, 64, rank) for rank in range(64)]
    assert len({graph.hops for graph in graphs}) == 1 and max(len(graph.peers) for graph in graphs) <= 5
    assert all(rank in graphs[peer].peers for rank, graph in enumerate(graphs) for peer in graph.peers)


def test_without_a_topology_a_report_goes_to_all_workers() -> None:
    assert report_graph(manifest_of("late_updates"), 4, 1) == ([0, 2, 3], 1)
