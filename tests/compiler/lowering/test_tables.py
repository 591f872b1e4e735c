"""Fields with a table of levels, against a search of the levels in numpy."""

from statistics import NormalDist

import numpy as np
import pytest

from relaxc.compiler import pipeline
from relaxc.compiler.ir.program import Codec, exchanges
from relaxc.compiler.numerics.codecs import decode, encode
from relaxc.compiler.numerics.functions import Array

RNG = np.random.default_rng(0)


def codec_of(spec: str) -> Codec:
    program = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(spec), {})).program
    return next(e.codec for e in exchanges(program.bodies[0].statements) if e.codec)


def table(arguments: str, parameters: str = "") -> Codec:
    return codec_of(f"codec c({parameters}) {{ send v: table({arguments}) = x  receive = v }}\ncompress = c")


def round_trip(codec: Codec, x: Array) -> Array:
    return decode(codec, encode(codec, x), x.size, x.dtype)


@pytest.mark.parametrize(("count", "bits"), [(2, 1), (3, 2), (4, 2), (5, 3), (16, 4), (256, 8)])
def test_a_value_becomes_the_nearest_level(count: int, bits: int) -> None:
    levels, x = np.sort(RNG.standard_normal(count)), 2 * RNG.standard_normal(512)
    codec = table(", ".join(map(str, levels)))
    assert len(encode(codec, x)) == 512 * bits // 8
    np.testing.assert_array_equal(round_trip(codec, x), levels[np.abs(x[:, None] - levels).argmin(axis=1)])
    assert codec.biased


def test_ties_go_down_and_values_that_are_not_finite_go_to_the_ends() -> None:
    x = np.array([0.5, -1, np.inf, -np.inf, np.nan], np.float32)
    assert round_trip(table("-2 * high, 0, high", "high = 1"), x).tolist() == [0, -2, 1, -2, -2]


@pytest.mark.parametrize(("levels", "neighbours"), [("0, 1", {0, 1}), ("0, 0.125, 0.25, 1, 4", {0.25, 1})])
def test_stochastic_rounding_is_right_on_average(levels: str, neighbours: set[float]) -> None:
    codec = table(f"{levels}, rounding = mode", "mode = stochastic")
    found = round_trip(codec, np.full(40000, 0.4, np.float32))
    assert set(found) == neighbours
    assert found.mean() == pytest.approx(0.4, abs=0.01)
    assert not codec.biased
    assert round_trip(codec, np.array([-3, 0, 1] * 100, np.float32)).tolist() == [0, 0, 1] * 100


def test_nf4_has_the_quantiles_of_its_paper() -> None:
    def quantiles(count: int) -> Array:
        return np.array([NormalDist().inv_cdf(p) for p in np.linspace(0.9677083, 0.5, count + 1)[:-1]])

    levels = np.sort([*-quantiles(7), 0, *quantiles(8)]) / quantiles(8)[0]
    x = RNG.standard_normal((20, 64)).astype(np.float32)
    scale = np.abs(x).max(axis=1, keepdims=True)
    wanted = levels[np.abs((x / scale)[..., None] - levels).argmin(axis=-1)] * scale
    nf4 = codec_of("compress = nf4")
    np.testing.assert_allclose(round_trip(nf4, x.ravel()), wanted.ravel(), rtol=1e-5)
    assert len(encode(nf4, x.ravel())) == 20 * (32 + 4)
