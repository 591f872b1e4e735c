"""Directed edges from a file: errors with their lines, mixing weights, connectivity and spectral gap."""

from pathlib import Path

import numpy as np
import pytest

import relaxc
from relaxc.errors import RelaxError
from relaxc.plan.topology.edge_files import EdgesError, arrows_of_text
from relaxc.plan.topology.mixing import connected, in_neighbours, matrix, out_neighbours, self_weight, spectral_gap
from relaxc.plan.topology.registry import changes, directed, doubly_stochastic, period, unsupported_size
from relaxc.plan.topology.topology import Topology, from_plain, to_plain

UNEVEN = Topology("arrows", ((0, 1), (1, 2), (2, 0), (0, 2)))
GIVEN = Topology("arrows", ((0, 1, 0.5), (1, 2, 1.0), (2, 0, 0.25)))
FOR_RECEIVERS = ". They add up to 1 for each receiver, but then a mix would not keep the mean"
ROUND = Topology("arrows", ((0, 1), (1, 2), (2, 0)))


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("", 1, "the file has no edge; an edge is a line with two ranks, such as 0 1"),
        ("0 1\n1 0\n0 1", 3, "the arrow 0 1 is already in line 1"),
        (
            "0 1 0.5\n0 2 0.5\n0 3 0.1",
            3,
            f"the weights that worker 0 sends add up to 1.1, which is more than 1{FOR_RECEIVERS}",
        ),
        ("0 1 0.6\n2 1 0.6\n0 2 0.5", 3, "the weights that worker 0 sends add up to 1.1, which is more than 1"),
        ("1 1", 1, "worker 1 can't be its own neighbour; its self weight is 1 minus the other weights"),
    ],
)
def test_errors(text: str, line: int, message: str) -> None:
    with pytest.raises(EdgesError) as caught:
        arrows_of_text(text)
    assert (caught.value.line, caught.value.message) == (line, message)


def test_a_line_is_sender_receiver_weight() -> None:
    assert arrows_of_text("# one way\n0 1\n1 0 # and back") == ((0, 1), (1, 0))
    assert arrows_of_text("0 1 1") == ((0, 1, 1.0),)


@pytest.mark.parametrize(
    ("header", "name"),
    [
        ("receiver,sender", "receiver"),
        ('"Target";"Source"', "target"),
        ("dst_rank\tsrc_rank", "dst"),
        ("Receiver rank, Sender rank", "receiver"),
        ("# ToNodeId FromNodeId", "to"),
        ("Links from rack to rack\n\nDESTINATION,ORIGIN", "destination"),
    ],
)
def test_a_header_that_names_the_receiver_first_is_refused(header: str, name: str, tmp_path: Path) -> None:
    (tmp_path / "links.csv").write_text(f"{header}\n# the first rack\n0,1\n1,2\n2,0\n")
    (tmp_path / "ring.relax").write_text('relax weights { topology = arrows("links.csv") }')
    cause = f"line {len(header.splitlines())} of 'links.csv': the header begins with `{name}`, but the sender comes"
    with pytest.raises(RelaxError, match=cause):
        relaxc.compile(tmp_path / "ring.relax")


@pytest.mark.parametrize(
    "header",
    [
        "sender,receiver",
        "# FromNodeId ToNodeId",
        "node1,node2",
        "topology,fromage",
        "Links to racks from hosts\nsource,target",
        "# Each worker sends to its right neighbour, and gets a message from its left one.",
    ],
)
def test_other_headers_and_comments_are_skipped(header: str) -> None:
    assert arrows_of_text(f"{header}\n0,1\n1,2\n2,0") == ROUND.arguments


def test_the_matrix_is_column_stochastic() -> None:
    """Worker 0 sends to 1 and 2, 1 to 2, and 2 to 0. With given weights, the self weight is the remainder to 1."""
    third, half = 1 / 3, 1 / 2
    np.testing.assert_array_equal(matrix(UNEVEN, 3, 0, 0), [[third, 0, half], [third, half, 0], [third, half, half]])
    np.testing.assert_array_equal(
        matrix(GIVEN, 4, 5, 1), [[0.5, 0, 0.25, 0], [0.5, 0, 0, 0], [0, 1, 0.75, 0], [0, 0, 0, 1]]
    )
    for topology in (UNEVEN, GIVEN, ROUND, Topology("lazy", (UNEVEN,)), Topology("shuffled", (GIVEN,))):
        for workers in range(3, 9):
            for round in range(3):
                np.testing.assert_allclose(matrix(topology, workers, round, 7).sum(0), 1, rtol=1e-15)


def test_in_and_out_neighbours() -> None:
    assert [in_neighbours(UNEVEN, 3, 0, 0, rank) for rank in range(3)] == [(2,), (0,), (0, 1)]
    assert [out_neighbours(UNEVEN, 3, 0, 0, rank) for rank in range(3)] == [(1, 2), (2,), (0,)]
    assert [self_weight(GIVEN, 3, 0, 0, rank) for rank in range(3)] == [0.5, 0, 0.75]
    assert (directed(UNEVEN), changes(UNEVEN), period(UNEVEN, 3)) == (True, False, 1)
    assert from_plain(to_plain(GIVEN)) == GIVEN


def test_doubly_stochastic() -> None:
    assert [doubly_stochastic(t) for t in (UNEVEN, GIVEN, ROUND, Topology("lazy", (UNEVEN,)))] == [
        False,
        False,
        True,
        False,
    ]
    assert doubly_stochastic(Topology("arrows", ((0, 1, 0.3), (1, 0, 0.3))))
    assert not doubly_stochastic(Topology("arrows", ((0, 1, 0.3), (1, 0, 0.4))))
    assert doubly_stochastic(Topology("exponential")) and doubly_stochastic(Topology("edges", ((0, 1),)))


def test_a_directed_graph_must_be_strongly_connected() -> None:
    assert connected(UNEVEN, 3) and connected(Topology("arrows", ((0, 1), (1, 0))), 2)
    assert not connected(UNEVEN, 4)
    assert not connected(Topology("arrows", ((0, 1), (0, 2))), 3), "worker 0 receives nothing"
    assert not connected(Topology("arrows", ((1, 0), (2, 0))), 3), "worker 0 sends nothing"


def test_spectral_gap() -> None:
    """Two workers that send the fractions a and b have the eigenvalues 1 and 1 - a - b."""
    assert spectral_gap(Topology("arrows", ((0, 1, 0.3), (1, 0, 0.4))), 2) == pytest.approx(0.7)
    assert spectral_gap(ROUND, 3) == pytest.approx(1 - abs(0.5 + 0.5 * np.exp(2j * np.pi / 3)))
    powers = np.linalg.matrix_power(matrix(UNEVEN, 3, 0, 0), 20)
    left = np.abs(powers - powers[:, :1]).max() ** (1 / 20)
    assert 1 - spectral_gap(UNEVEN, 3) == pytest.approx(left, rel=0.1)


@pytest.mark.parametrize("workers", range(2, 65))
def test_random_graphs(workers: int) -> None:
    draw = np.random.default_rng(workers)
    more = (tuple(map(int, draw.choice(workers, 2, replace=False))) for _ in range(workers))
    arrows = {*((i, (i + 1) % workers) for i in range(workers)), *more}
    topology = Topology("arrows", tuple(sorted(arrows)))
    w = matrix(topology, workers, 0, 0)
    assert np.abs(w.sum(0) - 1).max() < 1e-14 and (w >= 0).all()
    assert {(j, i) for i in range(workers) for j in in_neighbours(topology, workers, 0, 0, i)} == arrows
    assert {(i, j) for i in range(workers) for j in out_neighbours(topology, workers, 0, 0, i)} == arrows
    assert connected(topology, workers)
    assert doubly_stochastic(topology) == bool(np.abs(w.sum(1) - 1).max() < 1e-9)
    second = sorted(np.abs(np.linalg.eigvals(w)))[-2]
    gap = spectral_gap(topology, workers)
    assert doubly_stochastic(topology) or gap == pytest.approx(1 - second, abs=1e-9)


def test_unsupported_size_and_name() -> None:
    assert unsupported_size(UNEVEN, 2) == "the arrows name worker 2, so they need at least 3 workers, not 2"
    assert str(UNEVEN) == "arrows(4 arrows)"
