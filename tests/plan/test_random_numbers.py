"""Shared random numbers: their frequencies, and their independence."""

from collections import Counter
from itertools import accumulate, pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from relaxc.compiler.numerics.codecs import chosen
from relaxc.plan.random_numbers import (
    geometric,
    parameter_keys,
    permutation,
    random_bits,
    shared_key,
    stagger_offset,
)


@pytest.mark.slow
@pytest.mark.parametrize("mean", [1.5, 4, 100])
def test_frequency_of_geometric(mean):
    """200000 draws, within 5 standard deviations."""
    count, p = 200_000, 1 / mean
    runs = sum(geometric(5, 1, c, mean) for c in range(count))
    assert abs(runs - count * p) < 5 * (count * p * (1 - p)) ** 0.5


def test_gaps_between_runs_are_geometric():
    """P(gap = g) = p (1 - p)^(g - 1): chi square over gaps 1 to 12, within 5 standard deviations of its mean."""
    runs = [c for c in range(200_000) if geometric(6, 2, c, 4)]
    gaps = Counter(b - a for a, b in pairwise(runs))
    total = sum(gaps.values())
    expected = {g: total * 0.25 * 0.75 ** (g - 1) for g in range(1, 13)}
    chi = sum((gaps[g] - e) ** 2 / e for g, e in expected.items())
    assert chi < 12 + 5 * 24**0.5


@pytest.mark.parametrize(
    ("mean", "always"), [(1, True), (0, True), (-3, True), (float("inf"), False), (float("nan"), False)]
)
def test_geometric_with_extreme_means(mean, always):
    assert {geometric(1, 1, c, mean) for c in range(200)} == {always}


def test_geometric_depends_on_seed_and_block():
    def runs(seed, block):
        return [geometric(seed, block, c, 2) for c in range(64)]

    assert runs(1, 1) == runs(1, 1)
    assert len({tuple(runs(seed, block)) for seed in range(4) for block in range(4)}) == 16


def test_bits_do_not_repeat():
    assert len({random_bits(seed, a, b) for seed in range(10) for a in range(10) for b in range(100)}) == 10_000


def test_permutations_are_equally_likely():
    """The 24 permutations of 4 in 24000 draws. Chi square is within 5 standard deviations of its mean, 23."""
    seen = Counter(tuple(permutation(4, 9, n)) for n in range(24_000))
    assert len(seen) == 24
    assert sum((count - 1000) ** 2 / 1000 for count in seen.values()) < 23 + 5 * 46**0.5


@given(st.integers(0, 300), st.integers(0, 2**64 - 1))
def test_a_permutation_contains_each_number_once(count, seed):
    assert sorted(permutation(count, seed)) == list(range(count))


@given(st.integers(1, 200), st.integers(1, 200))
def test_stagger_offsets_are_spread_evenly(total, period):
    offsets = [stagger_offset(n, total, period) for n in range(total)]
    assert offsets[0] == period - 1 and min(offsets) >= 0 and offsets == sorted(offsets, reverse=True)
    counts = Counter(offsets)
    per_offset = [counts[offset] for offset in range(period)]
    assert max(per_offset) - min(per_offset) <= 1


@given(st.lists(st.integers(0, 1000), min_size=1, max_size=50), st.integers(1, 50))
def test_stagger_offsets_balance_the_elements_of_each_iteration(sizes, period):
    """The difference is at most the size of the largest parameter."""
    total = sum(sizes)
    elements = Counter()
    for size, before in zip(sizes, accumulate(sizes, initial=0), strict=False):
        elements[stagger_offset(before, total, period)] += size
    assert max(elements.values()) <= total / period + max(sizes)


def test_the_idle_turns_follow_a_large_parameter():
    """A counter that starts at `offset` reaches the period in the iteration `period - offset`."""
    sizes = [50, 10, 10, 10, 10, 10]
    turns = [10 - stagger_offset(before, 100, 10) for before in accumulate(sizes[:-1], initial=0)]
    assert turns == [1, 6, 7, 8, 9, 10]


def test_stagger_offsets_by_hand():
    assert [stagger_offset(n, 4, 100) for n in range(4)] == [99, 74, 49, 24]
    assert [stagger_offset(n, 4, p) for n, p in ((3, 2.5), (3, 0.5), (3, float("inf")), (3, float("nan")))] == [
        1,
        0,
        0,
        0,
    ]


def test_all_elements_of_a_block_are_chosen_equally_often():
    """For a full block of ten elements and a last block of seven, within 5 standard deviations."""
    iterations, block = 20_000, 10
    both = np.arange(2, dtype=np.uint64)
    counts: Counter[int] = Counter()
    for t in range(iterations):
        keys = parameter_keys(shared_key(5, t), 3)
        counts.update(block * n + int(position) for n, position in enumerate(chosen(both, keys, block)))
    expected = iterations / block
    assert all(abs(counts[position] - expected) < 5 * (expected * (1 - 1 / block)) ** 0.5 for position in range(17))
