"""Random fused kernels against compiler/numerics/functions.py, which shares no code with code generation."""

import ctypes
import shutil
from typing import Any

import numpy as np
import pytest
from fused_kernel_cases import body
from kernel_calls import Array, Part, call, from_bits, real_of, to_bits
from operands import store_to

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.program_kernels import FusedKernelCode, build_fused_kernel
from relaxc.compiler.ir.paths import FusedKernel, PathBody
from relaxc.compiler.ir.program import Apply, Constant, Expression, Let, Read, Reduce
from relaxc.compiler.numerics.functions import Evaluator, keep_where_nonfinite
from relaxc.plan.scalar_expressions import evaluate as number

pytestmark = pytest.mark.slow

COUNT, DEPTH, ELEMENTS = 60, 4, 517
NUMBERS = {"lr": 0.1, "t": 7.0, "workers": 3.0, "rate.now": -0.25}
STATES = ("a", "b")
CELL = "size"
TWO = ("+", "-", "*", "/", "min", "max", "mod", "wrap", "<", "<=", ">", ">=", "==", "!=", "and", "or")
ONE = ("neg", "sqrt", "abs", "sign", "round", "floor", "not")


def _expression(rng: np.random.Generator, depth: int, lets: list[str]) -> Expression:
    if depth == 0 or rng.random() < 0.15:
        return _leaf(rng, lets)

    def inner() -> Expression:
        return _expression(rng, depth - 1, lets)

    kind = rng.random()
    if kind < 0.6:
        return Apply(str(rng.choice(TWO)), (inner(), inner()))
    if kind < 0.8:
        return Apply(str(rng.choice(ONE)), (inner(),))
    if kind < 0.9:
        return Apply(str(rng.choice(["where", "clamp"])), (inner(), inner(), inner()))
    return Apply("^", (inner(), Constant(float(rng.integers(-3, 4)))))


def _leaf(rng: np.random.Generator, lets: list[str]) -> Expression:
    kind = rng.random()
    if kind < 0.15:
        return Constant(float(rng.choice([0.0, 0.5, 1.0, 3.0, -2.0, 0.1])))
    if kind < 0.35:
        return Read(str(rng.choice(list(NUMBERS))))
    if kind < 0.4:
        return Read(CELL)
    return Read(str(rng.choice(["weight", "grad", *STATES, "saved.0", *lets])))


def random_kernel(seed: int) -> tuple[PathBody, FusedKernel]:
    rng = np.random.default_rng(seed)
    lets: list[Let] = []
    for n in range(3):
        lets.append(Let(f"let.{n}", _expression(rng, DEPTH - 1, [let.name for let in lets])))
    names = [let.name for let in lets]
    targets = ("weight", "grad", *STATES, "saved.0")
    kernel = FusedKernel(tuple(lets), tuple(store_to(t, _expression(rng, DEPTH, names)) for t in targets))
    if seed % 10 == 0:
        norm = Reduce("norm", Apply("-", (_expression(rng, DEPTH, names), Read("grad"))))
        kernel = FusedKernel(tuple(lets), (*kernel.stores, store_to(CELL, norm)))
    return body(kernel, " ".join(STATES), CELL, kept=1), kernel


DTYPES = ("f32", "f16", "bf16", "f64")


@pytest.fixture(scope="module")
def fused() -> list[FusedKernelCode]:
    return [build_fused_kernel(f"drawn_{n}", *random_kernel(n), DTYPES[n % 4]) for n in range(COUNT)]


@pytest.fixture(scope="module")
def library(fused: list[FusedKernelCode]) -> Any:
    if shutil.which("g++") is None:
        pytest.skip("no g++ on this machine")
    return ctypes.CDLL(str(build_kernels(emit_kernels([f.kernel for f in fused]))))


@pytest.mark.parametrize("seed", range(COUNT))
def test_a_random_fused_kernel(seed: int, fused: list[FusedKernelCode], library: Any) -> None:
    (_, kernel), dtype, rng = random_kernel(seed), DTYPES[seed % 4], np.random.default_rng(seed)
    real = real_of(dtype)
    types = {o.name: o.type for o in fused[seed].kernel.operands}
    arrays = {name: _random_array(type, dtype, rng) for name, type in types.items()}
    before = {name: from_bits(x, dtype).copy() if types[name] == "tensor" else x.copy() for name, x in arrays.items()}
    expected = _expected(kernel, real, before)
    numbers = [number(e, NUMBERS) for e in fused[seed].numbers]
    call(library[f"drawn_{seed}"], [Part(list(arrays.values()), ELEMENTS)], numbers=numbers)
    for name, type in types.items():
        after = np.broadcast_to(expected.get(name, before[name]), before[name].shape).astype(real)
        if name in (*STATES, CELL):
            after = keep_where_nonfinite(before[name], after)
        if type == "tensor":
            same = np.array_equal(arrays[name], to_bits(after, dtype)) or np.array_equal(
                from_bits(arrays[name], dtype), from_bits(to_bits(after, dtype), dtype), equal_nan=True
            )
        else:
            same = np.array_equal(arrays[name], after, equal_nan=True)
        assert same, name


def _random_array(type: str, dtype: str, rng: np.random.Generator) -> Array:
    real = real_of(dtype)
    if type == "scalar":
        return rng.standard_normal(1).astype(real)
    x = np.round(rng.standard_normal(ELEMENTS) * 4) / 4  # so that equal numbers and zeros occur
    return to_bits(x.astype(real), dtype) if type == "tensor" else x.astype(real)


def _expected(kernel: FusedKernel, real: Any, before: dict[str, Array]) -> dict[str, Any]:
    tensors = {name: x.reshape(()) if name == CELL else x for name, x in before.items()}
    numbers = dict(NUMBERS)
    for let in kernel.lets:
        try:
            value = Evaluator(real, numbers, tensors).value(let.value)
        except KeyError:  # the let is unused, and reads an operand that the kernel does not have
            continue
        if isinstance(value, float):
            numbers[let.name] = value
        else:
            tensors[let.name] = value
    return {str(s.target): Evaluator(real, numbers, tensors).value(s.value) for s in kernel.stores}
