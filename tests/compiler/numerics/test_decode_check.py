"""The decode check: correctly decoded blocks pass, and wrongly decoded blocks fail.

A block that fails is decoded with the sender's value as the decode reference.
"""

import itertools
from typing import Any

import manual_codecs as codecs
import numpy as np
import pytest
from cases import one_in

from relaxc.compiler.ir.program import Codec
from relaxc.compiler.numerics.codecs import decode, decode_reference, encode, passes_check
from relaxc.plan.message_layout import Layout

Array = np.ndarray[Any, Any]
UNIT, BLOCK = 0.001, 512
MODULO = codecs.guarded(8, UNIT, BLOCK)
RANGE = 127 * UNIT


def drawn(seed: int, elements: int = 3 * BLOCK + 77, dtype: Any = np.float32) -> tuple[Array, Array]:
    """The values of two workers, near enough for the codec."""
    draw = np.random.default_rng(seed)
    x = draw.standard_normal(elements)
    return x.astype(dtype), (x + draw.uniform(-0.98, 0.98, elements) * RANGE).astype(dtype)


def wrong(codec: Codec, message: bytes, x: Array, y: Array) -> Array:
    """Return for each block whether an element is decoded more than two units off."""
    off = np.abs(decode(codec, message, x.size, x.dtype, y) - x) > 2 * UNIT
    return np.logical_or.reduceat(off, np.arange(0, x.size, codec.layout.block_of(x.size)))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("bits", [2, 4, 8])
def test_blocks_near_the_reference_pass_the_check(bits: int, dtype: Any) -> None:
    codec, reach = codecs.guarded(bits, UNIT), (2 ** (bits - 1) - 1) * UNIT
    for seed in range(20):
        x, _ = drawn(seed, dtype=dtype)
        y = (x + np.random.default_rng(seed).uniform(-0.98, 0.98, x.size) * reach).astype(dtype)
        message = encode(codec, x, (seed, 2))
        assert passes_check(codec, message, y).all()
        assert np.abs(decode(codec, message, x.size, dtype, y) - x).max() <= UNIT * 1.01


@pytest.mark.parametrize("apart", one_in(2, [0.13, 0.256, 0.3, 1.0, 7.7, 65.536, 1e3, 1e9, 1e30]))
def test_wrongly_decoded_blocks_fail_the_check(apart: float) -> None:
    """The seeds are fixed, because a search would sooner or later find a collision of the 2-byte checksum."""
    for seed, case in enumerate(itertools.product([1, 7, BLOCK + 1, 3 * BLOCK], [1, 2, 30, 600], [False, True])):
        assert_errors_are_found(seed, apart, *case)


@pytest.mark.parametrize("shift", [-256 * UNIT, 256 * UNIT])
def test_a_wrong_first_element_fails_the_check_with_every_residue(shift: float) -> None:
    codec, x = codecs.guarded(8, UNIT, 8), np.zeros(8 * 4000, np.float32)
    x[::8] = np.arange(-2000, 2000) * UNIT
    y = x.copy()
    y[::8] += shift
    assert not passes_check(codec, encode(codec, x, (1, 2)), y).any()


def assert_errors_are_found(seed: int, apart: float, size: int, far: int, same: bool) -> None:
    """Move `far` of the `size` elements of the reference out of range, in one direction if `same`, else in both."""
    draw = np.random.default_rng(seed)
    x, y = (v[:size].copy() for v in drawn(seed))
    at = draw.choice(size, min(far, size), replace=False)
    y[at] += np.float32(apart) * (1 if same else draw.choice([-1, 1], at.size)) * draw.uniform(1, 2, at.size)
    message = encode(MODULO, x, (1, seed & 0xFFFF))
    bad, held = wrong(MODULO, message, x, y), passes_check(MODULO, message, y)
    assert not (bad & held).any()
    found = decode(MODULO, message, size, x.dtype, decode_reference(MODULO, message, y, x))
    assert np.abs(found - x).max() <= UNIT * 1.01


@pytest.mark.slow
@pytest.mark.parametrize("errors", [1, 2, 3, 6, 50])
@pytest.mark.parametrize("still", [False, True])
@pytest.mark.parametrize("wraps", [1, 256])
def test_few_wrong_blocks_pass_the_check(errors: int, still: bool, wraps: int) -> None:
    """The weights are small, so their quotients by the modulus are -1 or 0. In each block, `errors` elements of the
    reference are off by `wraps` moduli. With `still`, all weights are equal, and so are their residues."""
    draw, rounds, block = np.random.default_rng(errors), 20000, 16 if errors < 16 else 64
    codec = codecs.guarded(8, UNIT, block)
    x = np.full(rounds * block, 0.01, np.float32)
    if not still:
        x = draw.uniform(-0.2, 0.2, rounds * block).astype(np.float32)
    y = x.reshape(rounds, block).copy()
    at = np.argsort(draw.random((rounds, block)), axis=1)[:, :errors]
    moved = np.take_along_axis(y, at, 1) + draw.choice([-1, 1], at.shape) * wraps * 256 * UNIT
    np.put_along_axis(y, at, moved.astype(np.float32), 1)
    assert passes_check(codec, encode(codec, x, (1, 2)), y.ravel()).sum() <= 6


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 1e12, -1e30])
def test_blocks_without_an_exact_sum_fail_the_check(value: float) -> None:
    """This holds even if both workers have the same value, since f32 can't represent the sum."""
    x, y = drawn(1)
    x[BLOCK + 5] = value
    for near in (x, y):
        message = encode(MODULO, x, (1, 2))
        assert list(passes_check(MODULO, message, near)) == [True, False, True, True]
        found = decode(MODULO, message, x.size, x.dtype, decode_reference(MODULO, message, near, x))
        np.testing.assert_allclose(found[BLOCK + 5], x[BLOCK + 5], rtol=1e-6)
        assert np.isfinite(np.delete(found, BLOCK + 5)).all()


def test_a_reference_that_is_not_finite_fails_the_check() -> None:
    x, y = drawn(2)
    y[3] = np.nan
    message = encode(MODULO, x, (1, 2))
    assert list(passes_check(MODULO, message, y)) == [False, True, True, True]
    assert np.isfinite(decode(MODULO, message, x.size, x.dtype, decode_reference(MODULO, message, y, x))).all()


def test_the_check_works_per_tensor() -> None:
    plain = codecs.guarded(8, UNIT)
    whole = Codec(
        "whole", Layout(0, plain.layout.fields, "tensor"), plain.steps, plain.receive, True, plain.near, plain.guard
    )
    x, y = drawn(3, 300)
    message = encode(whole, x, (1, 2))
    assert passes_check(whole, message, y).tolist() == [True]
    y[299] += 1
    assert passes_check(whole, message, y).tolist() == [False]
    assert passes_check(whole, b"", x[:0]).size == 0
