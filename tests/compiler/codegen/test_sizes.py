"""Sizes and constants at the limits of C++ types."""

import re

import pytest

from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import emit
from relaxc.compiler.syntax.diagnostics import Source


def sources(text: str) -> tuple[str, str]:
    typed = pipeline.to_checked(pipeline.to_spec(Source("t.relax", text), {}))
    made = emit(typed.program, pipeline.to_paths(typed.program), typed.summaries, "t", None)
    return made.kernels, made.cuda


@pytest.mark.parametrize("kind", ["f32", "bf16", "real"])
def test_field_sizes_of_whole_tensors_have_64_bits(kind: str) -> None:
    """A tensor of 2^29 elements has a field of 2^31 bytes."""
    codec = f"codec two() {{ per tensor send v: {kind} = x send up: uint(1) = where(x >= 0, 1, 0) receive = v * up }}\n"
    for source in sources(codec + "relax gradients { compress = two }"):
        sizes = re.findall(r"= (?:in|out)0 \+ (.*);", source)
        assert sizes and all(re.fullmatch(r"\dLL \* n", size) for size in sizes), sizes


def test_a_divisor_below_the_range_of_f32_is_zero() -> None:
    """x / 0 is 0 in a codec, so the kernel must not use the plain operator."""
    codec = "codec tiny() {{ send level: uint(8) = x / {} receive = level }}\nrelax gradients {{ compress = tiny }}"
    for source in sources(codec.format("1e-50")):
        assert "relaxrt::divide(" in source
    for source in sources(codec.format("1e-30")):
        assert "relaxrt::divide(" not in source
