"""topk of large tensors. A sample of the elements gives a first threshold, which must never change the selection."""

import ctypes
from typing import Any

import manual_codecs as codecs
import numpy as np
import pytest
from kernel_calls import Segment, expected, measured, to_bits

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.plan.routes import Kernel

ENCODE = Kernel("encode", "none", averages=False, residual=False, owner=False)
KEEP = Kernel("keep", "none", averages=False, residual=True, owner=False)
STRIDE, ELEMENTS = 61, 20_011
"""relaxrt/cpu/top_k.h samples every STRIDE-th element of a tensor with at least 2**14 elements."""
CASES = [(codecs.topk(0.01), "f32", ENCODE), (codecs.topk(300), "f32", KEEP), (codecs.topk(0.2), "f64", ENCODE),
         (codecs.topk(0.01), "f16", ENCODE), (codecs.topk(0.01), "bf16", ENCODE)]  # fmt: skip


def counted_are_large(x: np.ndarray) -> None:
    """The sample has larger elements than the rest, so the threshold is too high."""
    x[::STRIDE] *= 1e3


def counted_are_small(x: np.ndarray) -> None:
    x[::STRIDE] *= 1e-3


def equal(x: np.ndarray) -> None:
    x[:] = 0.25


def with_nan(x: np.ndarray) -> None:
    x[7000:7100] = np.nan


def in_one_place(x: np.ndarray) -> None:
    x[-500:] *= 1e3


@pytest.fixture(scope="module")
def library() -> Any:
    source = emit_kernels(
        [build_kernel(f"top_{n}", codec, kernel, dtype) for n, (codec, dtype, kernel) in enumerate(CASES)]
    )
    return ctypes.CDLL(str(build_kernels(source)))


@pytest.mark.parametrize("change", [np.negative, counted_are_large, counted_are_small, equal, with_nan, in_one_place])
@pytest.mark.parametrize("number", range(len(CASES)))
def test_the_selection_does_not_depend_on_the_sample(number: int, change: Any, library: Any) -> None:
    codec, dtype, kernel = CASES[number]
    draw = np.random.default_rng(number)
    real = np.float64 if dtype == "f64" else np.float32
    values = draw.standard_normal(ELEMENTS).astype(real)
    change(values)
    segment = Segment(
        to_bits(values, dtype), draw.standard_normal(ELEMENTS).astype(real) * real(1e-2), [], 0, parameter=0
    )
    wanted = expected(codec, kernel, dtype, segment, 1, None)
    message, _, (residual,) = measured(library[f"top_{number}"], codec, kernel, dtype, [segment], 1, None)
    assert message == wanted[0]
    np.testing.assert_array_equal(residual, wanted[2])
