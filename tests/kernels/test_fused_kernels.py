"""Fused kernels for CPUs against numpy: messages and memory have the same bits."""

import ctypes
import shutil
from typing import Any

import numpy as np
import pytest
from cases import one_in
from fused_kernel_cases import CASES, WEIGHTS, WORKERS, Case, Outcome, World
from kernel_calls import Array, Part, call, element_type, from_bits, real_of, to_bits, unaligned

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.kernel_ir import TypedOperand
from relaxc.compiler.codegen.program_kernels import FusedKernelCode, build_fused_kernel
from relaxc.compiler.numerics import codecs
from relaxc.plan.scalar_expressions import evaluate as number

DTYPES = ("f32", "f16", "bf16", "f64")
LENGTHS = (513, 0, 1, 511, 512, 1511, 4099)
KINDS = ("normal", "nan", "inf", "zeros", "huge", "normal", "normal")
GRID = one_in(9, [(case, dtype) for case in CASES for dtype in DTYPES])


@pytest.fixture(scope="session")
def fused() -> list[FusedKernelCode]:
    return [
        build_fused_kernel(f"fused_{n}", case.body, case.fused_kernel, dtype) for n, (case, dtype) in enumerate(GRID)
    ]


@pytest.fixture(scope="session")
def library(fused: list[FusedKernelCode]) -> Any:
    if shutil.which("g++") is None:
        pytest.skip("no g++ on this machine")
    return ctypes.CDLL(str(build_kernels(emit_kernels([f.kernel for f in fused]))))


def _data(kind: str, n: int, real: Any, rng: np.random.Generator) -> Array:
    x: Array = rng.standard_normal(n).astype(real)
    if kind == "zeros":
        return np.copysign(real(0), x)
    if kind == "huge":
        return np.sign(x) * np.finfo(real).max
    x[n // 2 : n // 2 + 1] = {"nan": np.nan, "inf": -np.inf}.get(kind, -0.0)
    return x


def _memory(operand: TypedOperand, kind: str, n: int, dtype: str, rng: np.random.Generator) -> Array:
    """The memory of the kernel. States and residuals, which kernels keep finite, have no other values."""
    real = real_of(dtype)
    if operand.type == "scalar":
        return np.abs(rng.standard_normal(1)).astype(real)
    is_state = operand.name not in ("weight", "grad")
    with np.errstate(all="ignore"):
        values = _data("normal" if is_state and kind != "zeros" else kind, n, real, rng)
        if operand.name == "v":
            values = np.abs(values)
        return to_bits(values, element_type(operand, dtype))


@pytest.mark.every_case
@pytest.mark.parametrize("number_of_case", range(len(GRID)), ids=[f"{c.name}-{d}" for c, d in GRID])
def test_a_fused_kernel_equals_its_definition(number_of_case: int, fused: list[FusedKernelCode], library: Any) -> None:
    case, dtype = GRID[number_of_case]
    code = fused[number_of_case]
    rng = np.random.default_rng(number_of_case)
    codec = case.transfer.exchange.codec if case.transfer else None
    parts, worlds = [], []
    for index, (n, kind) in enumerate(zip(LENGTHS, KINDS, strict=True)):
        first = 0 if codec is None or codec.layout.unit == "tensor" else index * codec.layout.block
        operands = [unaligned(_memory(o, kind, n, dtype, rng)) for o in code.kernel.operands]
        parts.append(Part(operands, n, first, index))
        worlds.append(_world(case, code, dtype, parts[-1], kind, rng))
    with np.errstate(all="ignore"):
        expected = [case.meaning(w) for w in worlds]
    message = _run(library[f"fused_{number_of_case}"], case, code, dtype, parts, worlds)
    assert message == b"".join(w.message for w in expected)
    for part, world, outcome in zip(parts, worlds, expected, strict=True):
        _compare(case, code, dtype, part, world, outcome)


def _world(case: Case, code: FusedKernelCode, dtype: str, part: Part, kind: str, rng: np.random.Generator) -> World:
    memory = {
        o.name: from_bits(array, element_type(o, dtype)).copy()
        for o, array in zip(code.kernel.operands, part.operands, strict=True)
    }
    senders = {"none": 0, "one": 1, "many": WORKERS}[code.kernel.inputs]
    inputs = [_data(kind if k == 1 else "normal", part.elements, real_of(dtype), rng) for k in range(senders)]
    codec = case.transfer.exchange.codec if case.transfer else None
    return World(memory, case.numbers, inputs, codec, dtype, part.first, part.parameter)


def _run(function: Any, case: Case, code: FusedKernelCode, dtype: str, parts: list[Part], worlds: list[World]) -> bytes:
    transfer = case.transfer
    codec = transfer.exchange.codec if transfer else None
    size = None
    if codec is not None and case.fused_kernel.encodes is not None:
        size = sum(codec.layout.bytes_of(p.elements, real_of(dtype)().itemsize) for p in parts)
    messages = []
    for k in range(len(worlds[0].inputs)):
        assert codec is not None
        messages.append(b"".join(codecs.encode(codec, w.inputs[k], first=w.first, shared=w.shared) for w in worlds))
    weights = list(WEIGHTS) if transfer and transfer.exchange.kind == "mix" and messages else None
    numbers = [number(e, case.numbers) for e in code.numbers]
    return call(function, parts, messages, size, WORKERS, weights, numbers)


def _compare(case: Case, code: FusedKernelCode, dtype: str, part: Part, world: World, outcome: Outcome) -> None:
    """Operands that the kernel does not store keep their values, and so does a state that would become non-finite."""
    states = {s.name for s in case.body.states}
    for operand, array in zip(code.kernel.operands, part.operands, strict=True):
        before = world.memory[operand.name]
        after = outcome.stores.get(operand.name, before).astype(before.dtype)
        if operand.name in states:
            after = np.where(np.isfinite(after), after, before)
        kind = element_type(operand, dtype)
        result, after = from_bits(array, kind), from_bits(to_bits(after, kind), kind)
        assert _same(result, after, 4 if case.libm and dtype == "f64" else 0), operand.name


def _same(a: Array, b: Array, ulps: int) -> bool:
    """Whether arrays have the same bits, or differ by at most `ulps` units in the last place. All NaN are equal."""
    with np.errstate(all="ignore"):
        equal = (a == b) & (np.signbit(a) == np.signbit(b)) | (np.isnan(a) & np.isnan(b))
        near = np.abs(a - b) <= ulps * np.spacing(np.abs(b)) if ulps else equal
    return bool((equal | near).all())


def test_a_state_never_becomes_non_finite(fused: list[FusedKernelCode], library: Any) -> None:
    case, dtype = CASES[0], "f32"
    code = fused[0]
    arrays = {o.name: np.ones(64, np.float32) for o in code.kernel.operands}
    arrays["grad"][:3] = (np.nan, np.inf, -1e30)
    numbers = [number(e, case.numbers) for e in code.numbers]
    call(library["fused_0"], [Part([arrays[o.name] for o in code.kernel.operands], 64)], numbers=numbers)
    assert dtype == code.kernel.dtype
    assert (arrays["m"][:2] == 1).all() and (arrays["v"][:3] == 1).all() and (arrays["m"][2] < -1e28)
