"""Kernels of a codec with a decode check against the definition of codecs: messages, failed checks, and decoded
sums."""

import ctypes
import shutil
from typing import Any

import manual_codecs as codecs
import numpy as np
import pytest
from kernel_calls import KEY, Part, call, real_of, unaligned

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.ir.program import Codec
from relaxc.compiler.numerics.codecs import decode, decode_reference, encode, passes_check
from relaxc.plan.message_layout import Layout
from relaxc.plan.random_numbers import parameter_keys
from relaxc.plan.routes import gather_kernels

pytestmark = pytest.mark.slow

LENGTHS = (1, 7, 511, 512, 513, 1511)
MODULO = codecs.guarded(8, 0.001)
WHOLE = Codec(
    "whole", Layout(0, MODULO.layout.fields, "tensor"), MODULO.steps, MODULO.receive, True, MODULO.near, MODULO.guard
)
CODECS = {"modulo": MODULO, "4 bits in short blocks": codecs.guarded(4, 0.01, 37), "per tensor": WHOLE}
CASES = [(name, dtype) for name in CODECS for dtype in ("f32", "f64")]


@pytest.fixture(scope="module")
def library() -> Any:
    if shutil.which("g++") is None:
        pytest.skip("no g++ on this machine")
    kernels = [
        build_kernel(f"{kernel.name}_{n}", CODECS[name], kernel, dtype)
        for n, (name, dtype) in enumerate(CASES)
        for kernel in gather_kernels("mix", "none", has_decode_check=True)
    ]
    return ctypes.CDLL(str(build_kernels(emit_kernels(kernels))))


def random_values(seed: int, real: Any) -> list[list[Any]]:
    """Random values by segment and worker. The values of the three workers are close in some blocks only."""
    draw = np.random.default_rng(seed)
    segments = []
    for length in LENGTHS:
        x = draw.standard_normal(length)
        distance = np.where(np.arange(length) // 37 % 3 == 0, draw.choice([0.01, 3.0]), 0.002)
        segments.append([(x + distance * draw.standard_normal(length)).astype(real) for _ in range(3)])
    return segments


@pytest.mark.parametrize(("number", "name", "dtype"), [(n, *case) for n, case in enumerate(CASES)])
def test_kernels_with_a_decode_check_equal_the_definition(library: Any, number: int, name: str, dtype: str) -> None:
    codec, real, failed = CODECS[name], real_of(dtype), 0
    for seed in range(8):
        segments = random_values(seed, real)
        encoded = [[encode(codec, v, parameter_keys(KEY, 0)) for v in values] for values in segments]
        messages = [b"".join(of[worker] for of in encoded) for worker in range(3)]
        parts = [[Part([unaligned(v[w])], v[w].size) for v in segments] for w in range(3)]
        for worker in range(3):
            assert call(library[f"encode_{number}"], parts[worker], None, len(messages[worker])) == messages[worker]
        passed = [[passes_check(codec, c, v[0]) for c in of] for of, v in zip(encoded, segments, strict=True)]
        for worker in range(3):
            failures = (~np.concatenate([of[worker] for of in passed])).astype(np.uint8)
            failed += int(failures.sum())
            assert call(library[f"check_{number}"], parts[0], [messages[worker]], failures.size) == failures.tobytes()
        references = [
            [decode_reference(codec, c, v[0], put) for c, put in zip(of, v, strict=True)]
            for of, v in zip(encoded, segments, strict=True)
        ]
        near = [None, *(unaligned(np.concatenate([of[w] for of in references])) for w in (1, 2))]
        weights = [0.5, 0.2, 0.3]
        call(library[f"gather_{number}"], parts[0], messages, None, weights=weights, near=near)
        for part, of, keys in zip(parts[0], encoded, references, strict=True):
            terms = [decode(codec, c, k.size, real, k) * real(w) for c, k, w in zip(of, keys, weights, strict=True)]
            assert part.operands[0].tobytes() == (terms[0] + terms[1] + terms[2]).tobytes()
    assert failed
