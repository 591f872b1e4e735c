"""Several threads share a kernel: a call with a range of elements computes the blocks that start in the range."""

import ctypes
import shutil
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import fused_kernel_cases
import manual_codecs as codecs
import numpy as np
import pytest
from fused_kernel_cases import modulo, per_tensor
from kernel_calls import END, WHOLE, Array, Part, Segment, call, expected, measured, real_of

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.program_kernels import build_fused_kernel
from relaxc.compiler.ir.program import Codec
from relaxc.plan.routes import Kernel

KEEP = Kernel("keep", "none", averages=False, residual=True, owner=False)
REDUCE = Kernel("reduce", "many", averages=True, residual=False, owner=True)
DECODE = Kernel("decode", "one", averages=False, residual=False, owner=False, decodes=True)
LENGTHS = (1511, 0, 1, 512, 7, 0, 513, 1024, 0)
TOTAL = sum(LENGTHS)
CASES: list[tuple[Codec, Kernel, str]] = [
    (codecs.minmax(8), KEEP, "f32"), (codecs.minmax(8), REDUCE, "f32"), (codecs.minmax(3, 7), KEEP, "f64"),
    (codecs.minmax(5, 100), DECODE, "f16"), (codecs.onebit(2048), KEEP, "bf16"), (codecs.topk(0.05, 512), KEEP, "f32"),
    (codecs.qsgd(4), KEEP, "f32"), (codecs.randomk(33), KEEP, "f32"), (modulo(5), KEEP, "f32"),
    (per_tensor(codecs.minmax(4)), KEEP, "f32"), (per_tensor(codecs.minmax(4)), DECODE, "f32"),
]  # fmt: skip
NORMS = next(case for case in fused_kernel_cases.CASES if case.name == "norms")
RANGES = [(0, END), (0, 1), (1, 512), (511, 1512), (1024, 1025), (1511, 1512), (1512, 2600), (2543, END), (TOTAL, END)]


@pytest.fixture(scope="session")
def library() -> Any:
    if shutil.which("g++") is None:
        pytest.skip("no g++ on this machine")
    kernels = [build_kernel(f"range_{n}", codec, kernel, dtype) for n, (codec, kernel, dtype) in enumerate(CASES)]
    kernels.append(build_fused_kernel("norms", NORMS.body, NORMS.fused_kernel, "f32").kernel)
    return ctypes.CDLL(str(build_kernels(emit_kernels(kernels))))


def _segments(kernel: Kernel, dtype: str, codec: Codec) -> list[Segment]:
    rng, real = np.random.default_rng(1), real_of(dtype)
    inputs = {"none": 0, "one": 1, "many": 3}[kernel.inputs]
    out = []
    for number, n in enumerate(LENGTHS):
        bits = rng.standard_normal(n).astype({"f16": np.float16, "bf16": np.float32}.get(dtype, real))
        held = {"f16": lambda b: b.view(np.uint16), "bf16": lambda b: (b.view(np.uint32) >> 16).astype(np.uint16)}
        received = [rng.standard_normal(n).astype(real) for _ in range(inputs)]
        residual = rng.integers(-128, 128, n).astype(real) / 64  # bf16 holds these numbers
        tensor = held.get(dtype, np.asarray)(bits)
        out.append(Segment(tensor, residual, received, number * codec.layout.block, number))
    return out


def _blocks(codec: Codec, dtype: str) -> Iterator[tuple[int, int, int, int, int]]:
    """For each block its segment, its first element in the segment and in the call, its elements and its bytes."""
    before = 0
    for segment, n in enumerate(LENGTHS):
        block = codec.layout.block_of(n)
        for start in range(0, n, block):
            count = min(block, n - start)
            yield segment, start, before + start, count, codec.layout.block_bytes(count, real_of(dtype)().itemsize)
        before += n


@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(CASES)), ids=[f"{c.text}-{k.name}-{d}" for c, k, d in CASES])
def test_a_call_computes_the_blocks_that_start_in_its_range(number: int, library: Any) -> None:
    codec, kernel, dtype = CASES[number]
    segments = _segments(kernel, dtype, codec)
    wanted = [expected(codec, kernel, dtype, s, 3) for s in segments]
    message = b"".join(w[0] for w in wanted)
    for begin, end in RANGES:
        found = measured(library[f"range_{number}"], codec, kernel, dtype, segments, 3, ranges=[(begin, end)])
        sent, tensors, residuals = bytearray(b"\xab" * len(message)), *([_copy(s, f) for s in segments] for f in HELD)
        at = 0
        for segment, start, place, count, size in _blocks(codec, dtype):
            if begin <= place < end:
                sent[at : at + size] = message[at : at + size]
                of = slice(start, start + count)
                tensors[segment][of], residuals[segment][of] = wanted[segment][1][of], wanted[segment][2][of]
            at += size
        assert found[0] == bytes(sent)
        assert all((a == b).all() for a, b in zip(found[1], tensors, strict=True))
        assert all((a == b).all() for a, b in zip(found[2], residuals, strict=True))


HELD = ("tensor", "residual")


def _copy(segment: Segment, name: str) -> Array:
    array: Array = getattr(segment, name)
    return array.copy()


@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(CASES)))
def test_all_blocks_at_once_equal_parts_of_them(number: int, library: Any) -> None:
    codec, kernel, dtype = CASES[number]
    segments = _segments(kernel, dtype, codec)
    function = library[f"range_{number}"]
    whole = measured(function, codec, kernel, dtype, segments, 3, ranges=WHOLE)
    bounds = [0, 5, 700, 701, 2100, 2543, 3000, END]
    parts = measured(function, codec, kernel, dtype, segments, 3, ranges=list(pairwise(bounds)))
    assert whole[0] == parts[0]
    assert all((a == b).all() for k in (1, 2) for a, b in zip(whole[k], parts[k], strict=True))


@pytest.mark.parametrize(
    ("ranges", "written"),
    [([(0, 5)], (True, False)), ([(5, END)], (False, True)), ([(0, 5), (5, END)], (True, True)), (WHOLE, (True, True))],
)
def test_a_parameter_without_elements_belongs_to_the_last_range(
    ranges: list[tuple[int, int]], written: tuple[bool, bool], library: Any
) -> None:
    scalars = [[np.full(1, -1, np.float32) for _ in NORMS.body.states] for _ in (5, 0)]
    names = [o.name for o in build_fused_kernel("norms", NORMS.body, NORMS.fused_kernel, "f32").kernel.operands]
    parts = []
    for n, of_parameter in zip((5, 0), scalars, strict=True):
        states = {s.name: scalar for s, scalar in zip(NORMS.body.states, of_parameter, strict=True)}
        parts.append(Part([states.get(name, np.ones(n, np.float32)) for name in names], n))
    call(library["norms"], parts, ranges=ranges)
    assert tuple(norms[0][0] >= 0 for norms in scalars) == written  # a norm that was not written is still -1
