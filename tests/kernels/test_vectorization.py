"""g++ vectorizes every loop over the elements of a block."""

import os
import platform
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from cases import one_in, round_robin
from waiting import HANG

from relaxc.base.resources import folder
from relaxc.build.compiler import KERNEL_FLAGS, find
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.exchange_kernels import Kernels, build_kernel, gradient_exchange
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.compiler.codegen.plan import program_plan
from relaxc.compiler.ir.program import Encode, Program, expressions
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.plan.routes import ROUTES, gather_kernels
from relaxc.predict.ranking import RECOMMENDED

pytestmark = pytest.mark.skipif(
    platform.machine() != "x86_64" or not find().is_gcc, reason="reads the report of g++ for x86-64"
)

NOT_OVER_ELEMENTS = re.compile(
    r"""for\ \((
        int64_t\ (s|start|m)\ =           # segments, blocks and messages
        | int32_t\ part\ = | ;\ done\ \+  # parts of a block, each of which has a loop over its elements
        | int32_t\ l\ =\ 0;\ done         # the last elements of a sum, which are fewer than its lanes
        | int\ k\ =                       # the planes of packed items
        | int32_t\ i\ =\ EIGHT            # the last bytes of packed items, which are fewer than eight
        | .*__builtin_prefetch
        | ;\ i\ \+\ 8\ <=                 # conversions of f16, which are written with vectors
    )""",
    re.VERBOSE,
)
"""Matches the first line of each loop that may stay scalar."""
VECTORS_OF_FITTED = re.compile(r"i < n; \+\+i\) (\{|bins\[i\] =)|place_mask\(|key_in_octave\(")
"""Matches the loops of the field `fitted` that must be vectorized. Its other loops go over masks, bins and lists."""
PROCESSORS = ("x86-64-v3", "x86-64-v4")
"""Processors with AVX2 and with AVX-512. Nothing is run, so the result does not depend on this machine."""
SPARSE = {"topk", "dct", "largest_signs"}
DENSE = [*sorted({path.stem for path in (folder("specs") / "codecs").glob("*.relax")} - SPARSE), "2bit"]


def scalar_loops(source: str, processor: str, where: Path) -> list[str]:
    """Compile `source`, and return the place and the text of each loop over elements that g++ has not vectorized."""
    compiler, file = find(), where / "kernels.cpp"
    file.write_text(source)
    flags = [*KERNEL_FLAGS, *compiler.extra_kernel_flags, f"-march={processor}", "-fopt-info-vec-optimized-missed"]
    command = [*compiler.command, *flags, f"-I{folder('runtime')}", "-S", str(file), "-o", os.devnull]
    report = subprocess.run(command, capture_output=True, text=True, timeout=HANG, check=True).stderr
    assert "loop vectorized" in report
    places = set(re.findall(r"^(.*?):(\d+):\d+: missed: couldn't vectorize loop", report, re.MULTILINE))
    lines = {f"{path}:{line}": Path(path).read_text().splitlines()[int(line) - 1] for path, line in sorted(places)}
    return [f"{place}: {text.strip()}" for place, text in lines.items() if not _may_be_scalar(place, text)]


def _may_be_scalar(place: str, text: str) -> bool:
    if re.search(r"/(fitted|masks)\.h:", place):
        return not VECTORS_OF_FITTED.search(text)
    return bool(NOT_OVER_ELEMENTS.search(text)) or "_block<BLOCK>" in text  # g++ may name the body of a loop


def program_of(text: str) -> Program:
    return pipeline.to_checked(pipeline.to_spec(Source("spec", text), {})).program


def exchange_kernels(written: str, dtypes: Sequence[str], is_capped: bool = False) -> list[BlockKernel]:
    """The kernels of a codec for the routes `all` and `gather`, with error feedback."""
    statements = f"let code = encode(weight, {written})\n weight += mix(code, ring) - decode(code)\n step"
    program = program_of(f"algorithm mixed() {{\n {statements}\n}}\nrelax with mixed")  # a mix takes every codec
    codec = next(e.codec for e in expressions(program.bodies[0].statements) if isinstance(e, Encode))
    if codec.guard is None:
        steps = [*ROUTES["all"].mean_kernels("both"), gather_kernels("mean", "none")[-1]]
    else:
        steps, dtypes = list(gather_kernels("mix", "none", has_decode_check=True)), ["f32"]  # the type of buffers
    return [
        build_kernel(f"{step.name}_{dtype}", codec, step, dtype, is_capped=is_capped)
        for step in steps
        for dtype in dtypes
    ]


@pytest.mark.parametrize("is_capped", one_in(2, [False, True]))
def test_the_kernels_of_4bit(is_capped: bool, tmp_path: Path) -> None:
    assert not scalar_loops(emit_kernels(exchange_kernels("4bit", ["f32"], is_capped)), PROCESSORS[0], tmp_path)


@pytest.mark.slow
def test_the_kernels_of_fitted(tmp_path: Path) -> None:
    assert not scalar_loops(emit_kernels(exchange_kernels("fitted", ["f32"], is_capped=True)), PROCESSORS[0], tmp_path)


def test_a_scalar_loop_is_found(tmp_path: Path) -> None:
    """The root becomes a call of a function that the compiler doesn't know."""
    source = emit_kernels(exchange_kernels("4bit", ["f32"])[:1]).replace("relaxrt::sqrt(", "unknown(")
    assert scalar_loops(f"float unknown(float);\n{source}", PROCESSORS[0], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "processor"), round_robin(DENSE, PROCESSORS))
def test_the_kernels_of_dense_codecs(codec: str, processor: str, tmp_path: Path) -> None:
    scalar = scalar_loops(emit_kernels(exchange_kernels(codec, ["f32", "bf16"])), processor, tmp_path)
    assert not scalar


@pytest.mark.slow
@pytest.mark.parametrize("processor", PROCESSORS)
@pytest.mark.parametrize("spec", RECOMMENDED)
def test_the_kernels_of_recommended_specs(spec: str, processor: str, tmp_path: Path) -> None:
    kernels = Kernels(("f32", "bf16"))
    for body in pipeline.to_paths(program_of((folder("specs") / f"{spec}.relax").read_text())).bodies:
        if body.gradient is not None:
            gradient_exchange(body.gradient, kernels)
        program_plan(body, kernels)
    source = emit_kernels([*kernels.by_symbol.values(), *kernels.measuring.values()])
    assert not scalar_loops(source, processor, tmp_path)
