"""From times to a network."""

from __future__ import annotations

from itertools import permutations

import pytest

from relaxc.planner.cost.network import CodecCost, LinearCost
from relaxc.probe.links import SIZES
from relaxc.probe.network import Measured, assemble, medians

FAST, USUAL, SLOW = LinearCost(1e-5, 1e-10), LinearCost(5e-5, 8e-9), LinearCost(2e-4, 8e-8)
WORK = LinearCost(2e-5, 3e-10)


def times(line: LinearCost, factor: float = 1.0) -> dict[int, float]:
    return {size: factor * line.at(size) for size in SIZES}


def measured(workers: int, per_machine: int, line_of, codings=({},)) -> Measured:
    pairs = {pair: times(line_of(*pair)) for pair in permutations(range(workers), 2)}
    return Measured(workers, per_machine, pairs, times(SLOW), times(WORK), codings)


def near(line: LinearCost | None, other: LinearCost) -> bool:
    return line is not None and line.fixed == pytest.approx(other.fixed) and line.each == pytest.approx(other.each)


def test_links_of_one_kind() -> None:
    network = assemble(measured(4, 1, lambda s, r: USUAL)).network
    assert near(network.link, USUAL) and near(network.reduce, SLOW) and near(network.wire, WORK)
    assert (network.workers, network.per_machine, network.inner, network.pairs) == (4, 1, None, {})


def test_links_within_machines() -> None:
    network = assemble(measured(4, 2, lambda s, r: FAST if s // 2 == r // 2 else USUAL)).network
    assert near(network.link, USUAL) and near(network.inner, FAST) and not network.pairs


def test_a_single_node_uses_its_inner_link_for_both_kinds() -> None:
    network = assemble(measured(3, 3, lambda s, r: FAST)).network
    assert near(network.link, FAST) and near(network.inner, FAST)


def test_a_link_that_differs_has_its_own_line() -> None:
    made = assemble(measured(4, 1, lambda s, r: SLOW if (s, r) == (2, 1) else USUAL))
    assert list(made.network.pairs) == [(2, 1)] and near(made.network.pairs[2, 1], SLOW)
    assert near(made.network.link, USUAL) and near(made.fits["link 2 to 1"].line, SLOW)


def test_codecs_are_the_medians_of_workers() -> None:
    codings = [{"bf16": (times(FAST, f), times(USUAL, f))} for f in (1.0, 3.0, 0.5)]
    network = assemble(measured(3, 1, lambda s, r: USUAL, codings)).network
    assert list(network.codec_costs) == ["bf16"] and isinstance(network.codec_costs["bf16"], CodecCost)
    assert near(network.codec_costs["bf16"].encode, FAST) and near(network.codec_costs["bf16"].decode, USUAL)


def test_medians_cover_only_sizes_common_to_all_measurements() -> None:
    assert medians([{1: 1.0, 2: 5.0}, {1: 3.0, 2: 6.0, 3: 9.0}, {1: 2.0, 2: 1.0}]) == {1: 2.0, 2: 5.0}
