"""A function of the language is in every table that needs it, and its kernels compute what
compiler/numerics/functions.py says."""

import ctypes
import shutil
from typing import Any

import numpy as np
import pytest
from fused_kernel_cases import body
from kernel_calls import Part, Segment, call, expected, measured
from operands import store_to

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.program_kernels import FusedKernelCode, build_fused_kernel
from relaxc.compiler.codegen.values import PLAIN
from relaxc.compiler.ir.paths import FusedKernel
from relaxc.compiler.ir.program import Apply, Codec, Expression, Read, SendField
from relaxc.compiler.numerics import functions
from relaxc.compiler.numerics.functions import Evaluator
from relaxc.compiler.spec.builtins import ELEMENTWISE
from relaxc.compiler.spec.params import ARITHMETIC
from relaxc.plan import scalar_expressions
from relaxc.plan.message_layout import Field, Layout, WireType
from relaxc.plan.routes import ROUTES

OPERATORS = {
    **dict.fromkeys((*ARITHMETIC, "<", "<=", ">", ">=", "==", "!=", "and", "or"), 2),
    "neg": 1,
    "not": 1,
}
ALL = {**OPERATORS, **ELEMENTWISE}
MADE_OF_SEVERAL = {"and", "or", "not", "where", "^", "/", "clamp", "mod", "wrap"}
"""Functions that take several operations in compiler/codegen/values.py."""
POWER = {"^"}
"""The power depends on whether the exponent is a constant, so it has a function of its own."""
NAMES = ("a", "b", "c")
SPECIAL = (0.0, -0.0, 1.0, -1.0, 0.5, 2.5, -2.5, np.inf, -np.inf, np.nan, 1e30, 3.0, 1.125, 1e-7, -2.3e-7)


def test_every_function_is_in_all_tables() -> None:
    assert set(scalar_expressions.FUNCTIONS) == set(ALL)
    assert set(functions.ALGORITHM) == set(functions.CODEC) == set(ALL) - POWER
    assert set(PLAIN) | MADE_OF_SEVERAL == set(ALL)
    assert not set(PLAIN) & MADE_OF_SEVERAL


def of(function: str, *names: str) -> Apply:
    return Apply(function, tuple(map(Read, names[: ALL[function]])))


def values(real: Any) -> dict[str, Any]:
    """Return operands: `a` and `b` hold all pairs of special values and random ones; `c` is never below `b`."""
    a, b = (grid.ravel() for grid in np.meshgrid(SPECIAL, SPECIAL))
    drawn = np.random.default_rng(0).standard_normal((2, 600)) * 4
    a, b = np.concatenate([a, drawn[0]]).astype(real), np.concatenate([b, drawn[1]]).astype(real)
    with np.errstate(all="ignore"):
        return {"a": a, "b": b, "c": (b + np.abs(a)).astype(real)}


CODEC = Codec(
    "each function",
    Layout(64, tuple(Field(f"f{n}", WireType("real"), True) for n in range(len(ALL)))),
    tuple(
        SendField(n, f"f{n}", Apply(f, (Read("x"), Apply("neg", (Read("x"),)), Apply("floor", (Read("x"),)))[:count]))
        for n, (f, count) in enumerate(ALL.items())
    ),
    Read("f0"),
    False,
)
"""A codec that sends each function of x, -x and floor(x)."""
ENCODE = ROUTES["all"].kernels("none")[0]


@pytest.fixture(scope="module")
def fused() -> dict[str, FusedKernelCode]:
    return {
        function: build_fused_kernel(f"function_{n}", body(fused_kernel, "a b c"), fused_kernel, "f32")
        for n, function in enumerate(ALL)
        for fused_kernel in [FusedKernel((), (store_to("weight", of(function, *NAMES)),))]
    }


@pytest.fixture(scope="module")
def library(fused: dict[str, FusedKernelCode]) -> Any:
    if shutil.which("g++") is None:
        pytest.skip("no g++ on this machine")
    coded = build_kernel("codec", CODEC, ENCODE, "f32")
    return ctypes.CDLL(str(build_kernels(emit_kernels([*(f.kernel for f in fused.values()), coded]))))


@pytest.mark.parametrize("function", ALL)
def test_algorithm_kernels_compute_each_function_as_numpy(
    function: str, fused: dict[str, FusedKernelCode], library: Any
) -> None:
    given = values(np.float32)
    kernel = fused[function].kernel
    held = {**given, "weight": np.zeros_like(given["a"])}
    operands = [held[o.name].copy() for o in kernel.operands]
    call(library[kernel.symbol], [Part(operands, given["a"].size)], numbers=[])
    found = operands[[o.name for o in kernel.operands].index("weight")]
    np.testing.assert_array_equal(found, meaning(of(function, *NAMES), given))


def meaning(e: Expression, given: dict[str, Any]) -> Any:
    return Evaluator(np.float32, {}, given).value(e)


def test_codec_kernels_compute_each_function_as_numpy(library: Any) -> None:
    x = values(np.float32)["a"]
    segment = Segment(x, np.zeros_like(x), [], 0, 0)
    message, _, _ = measured(library["codec"], CODEC, ENCODE, "f32", [segment], 1)
    assert message == expected(CODEC, ENCODE, "f32", segment, 1)[0]
