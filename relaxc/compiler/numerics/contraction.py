"""Measure how much of a value a codec keeps, and whether the codec is scale-invariant.

A codec has the contraction d if |x - decode(encode(x))|^2 <= (1 - d) |x|^2. The guarantee for every x is far below the
usual case (k / n for the k largest of n elements), so d is measured on samples. A normal sample stands for changes of
weights, which are sums over many steps. A heavy-tailed sample stands for gradients. All workers get the same
result, because samples and rounding are fixed.
"""

import math
from functools import cache, lru_cache
from math import exp, isfinite
from typing import Any
lazy from statistics import NormalDist

lazy import numpy as np  # `relaxc check` starts faster without numpy.
lazy from numpy.typing import NDArray

from relaxc.compiler.ir.program import Codec
from relaxc.plan.random_numbers import message_key, parameter_keys, permutation
lazy from relaxc.compiler.numerics.codecs import decode, encode

ELEMENTS = 8192
MAX_FITTED_BLOCKS = 16
"""numpy encodes `fitted` block by block, so the whole sample would take minutes for short blocks."""
SEED = 0
DIGITS = 3
SCALES = (2.0**-10, 1.0, 2.0**10)
"""The factors by which a sample is scaled. Most codecs adapt to the values of a block, so the factor doesn't matter."""
LOSS_SCALES = tuple(2.0**exponent for exponent in (-36, -25, -12, 11, 24, 35))
"""The factors that `is_scale_invariant` tries. They cover the magnitudes of scaled and unscaled gradients."""
LOG_DEVIATION = 0.65
"""The standard deviation of the logarithm of the factors that give the sample heavy tails. With this value, the
relative squared error of 1bit is about the same for the sample as for the gradients of distilgpt2 (0.58)."""


@lru_cache(maxsize=256)
def contraction(codec: Codec) -> float | None:
    """Return d for the worst scale of the normal sample, rounded to three digits.

    0 if the error is as large as the value, as for a codec with fixed levels. None for a codec that decodes near the
    receiver's own value, since its error doesn't depend on the value.
    """
    if codec.near is not None:
        return None
    kept = min(_kept_fraction(codec, _normal_sample(SEED) * scale) for scale in SCALES)
    return float(f"{kept:.{DIGITS}g}") if isfinite(kept) and kept > 0 else 0.0


@lru_cache(maxsize=256)
def may_amplify_error(codec: Codec) -> bool:
    """Whether the error is at least as large as the value for some scale, for values of one sign, or for heavy tails.

    Values of one sign reveal codecs that decode all negative values as 0. Heavy tails reveal codecs whose few levels
    follow the largest elements of a long block, and are far from all other elements.
    """
    if codec.near is not None:
        return False
    normal = _normal_sample(SEED)
    samples = (normal, abs(normal), -abs(normal), heavy_tailed_sample())
    return any(not _kept_fraction(codec, sample * scale) > 0 for sample in samples for scale in SCALES)


@lru_cache(maxsize=256)
def is_scale_invariant(codec: Codec) -> bool:
    """Whether multiplying a sample by a power of two multiplies its decoded value by exactly the same factor."""
    sample = _shortened(codec, heavy_tailed_sample()).copy()
    sample[: sample.size // 8] = 0
    decoded = _round_trip(codec, sample)
    return all((_round_trip(codec, sample * scale) / scale == decoded).all() for scale in LOSS_SCALES)


@lru_cache(maxsize=256)
def hides_overflows(codec: Codec) -> bool:
    """Whether a sample of Inf or of NaN decodes to finite values, as it may if all fields are integers."""
    samples = (_shortened(codec, heavy_tailed_sample()) * factor for factor in (math.inf, math.nan))
    return any((abs(_round_trip(codec, sample)) < math.inf).all() for sample in samples)


@cache
def heavy_tailed_sample() -> NDArray[Any]:
    """Return normal values times log-normal factors, as f32: like gradients, they differ widely in size."""
    factors = [exp(LOG_DEVIATION * float(value)) for value in _normal_sample(SEED + 1)]
    return np.asarray(_normal_sample(SEED) * np.array(factors, np.float32))


def _kept_fraction(codec: Codec, value: NDArray[Any]) -> float:
    value = _shortened(codec, value)
    error = value - _round_trip(codec, value)
    return 1 - float((error.astype(float) ** 2).sum() / (value.astype(float) ** 2).sum())


def _shortened(codec: Codec, sample: NDArray[Any]) -> NDArray[Any]:
    is_fitted = any(field.wire.kind == "fitted" for field in codec.layout.fields)
    return sample[: MAX_FITTED_BLOCKS * codec.layout.block] if is_fitted else sample


def _round_trip(codec: Codec, value: NDArray[Any]) -> NDArray[Any]:
    keys = parameter_keys(message_key(SEED, 0, 0, 0), 0)
    return decode(codec, encode(codec, value, keys), value.size, value.dtype)


@cache
def _normal_sample(seed: int) -> NDArray[Any]:
    """The quantiles of the normal distribution in random order."""
    quantiles = [NormalDist().inv_cdf((number + 0.5) / ELEMENTS) for number in permutation(ELEMENTS, seed)]
    return np.array(quantiles, np.float32)
