"""The analysis of a topology repeats no work for each round or each edge."""

from unittest.mock import patch

import numpy as np
import pytest

from relaxc.cli.main import status
from relaxc.plan.topology import edge_files, mixing, registry
from relaxc.plan.topology.topology import Topology

SHIFT_ONE, ONE_PEER = Topology("shift_one"), Topology("one_peer_exponential")


@pytest.mark.parametrize("workers", [20, pytest.param(520, marks=pytest.mark.slow)])
def test_explain_builds_each_round_once_and_few_dense_matrices(workers: int) -> None:
    registry._rows.cache_clear()
    with (
        patch.object(mixing, "matrix", wraps=mixing.matrix) as dense,
        patch.object(registry, "_rows", wraps=registry._rows) as rounds,
    ):
        assert status(["explain", "topology=shift_one, delay=1", "--workers", str(workers)]) == 0
    assert dense.call_count <= 2  # one for the product of all rounds, and one for the eigenvalues
    assert registry._rows.cache_info().misses == len({call.args for call in rounds.call_args_list})


@pytest.mark.parametrize("workers", [2, 7, 12])
@pytest.mark.parametrize("wrapper", [None, "lazy", "shuffled"])
@pytest.mark.parametrize("inner", [SHIFT_ONE, ONE_PEER], ids=str)
def test_the_results_equal_those_of_dense_matrices(inner: Topology, wrapper: str | None, workers: int) -> None:
    topology = inner if wrapper is None else Topology(wrapper, (inner,))
    matrices = [mixing.matrix(topology, workers, round, 0) for round in range(registry.base_period(topology, workers))]
    product = np.linalg.multi_dot([*reversed(matrices), np.eye(workers)])
    np.testing.assert_allclose(mixing._product(topology, workers, len(matrices), 0), product, atol=1e-14)
    smallest = min(np.linalg.eigvalsh((w + w.T) / 2)[0] for w in matrices)
    assert mixing.smallest_eigenvalue(topology, workers) == pytest.approx(smallest, abs=1e-12)


@pytest.mark.parametrize("parse", [edge_files.edges_of_text, edge_files.arrows_of_text])
def test_the_weights_of_a_hub_are_not_added_again_for_each_edge(parse) -> None:
    added = []

    def counting_sum(weights):
        added.extend(weights)
        return sum(weights)

    with patch.multiple(edge_files, fsum=counting_sum, sum=counting_sum, create=True):
        assert len(parse("".join(f"0 {rank} 0.001\n" for rank in range(1, 1001)))) == 1000
    assert len(added) <= 2 * 1000
