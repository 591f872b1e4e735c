"""Emulated CUDA kernels against the kernels for CPUs. Messages and memory have the same bytes for any grid, order of
threads and alignment."""

import re
from pathlib import Path
from typing import Any

import manual_codecs as codecs
import numpy as np
import pytest
from cases import all_cases, one_in
from cuda_emulation import BACKWARD, FORWARD, SHUFFLED, Emulated, LaunchConfig, call, compiled, emulated
from kernel_calls import Part
from kernel_cases import ROUTES, by_routes, by_specs, fused_kernels
from kernel_inputs import KernelInputs, compile_for_cpu, drawn, every, run_emulated, run_on_cpu, same
from launch_sizes import message_bytes
from table_codec import table_codec
from verified_programs import to_program

from relaxc.compiler import pipeline
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.ir.program import Codec, exchanges
from relaxc.compiler.syntax.diagnostics import Source

OF_ROUTES = by_routes()
ALL = [*OF_ROUTES, *fused_kernels(), *by_specs()] if all_cases() else []  # only a slow test needs them
WAYS = [
    (LaunchConfig(1, FORWARD, 0), LaunchConfig(3, SHUFFLED, 1, 7)),
    (LaunchConfig(2, BACKWARD, 0), LaunchConfig(64, SHUFFLED, 3, 5)),
    (LaunchConfig(3, SHUFFLED, 0, 3), LaunchConfig(7, BACKWARD, 1)),
]
"""Grids of one block, of several, and of more than there are blocks of data, with aligned arrays and others."""


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], dict[str, Emulated]]:
    where = tmp_path_factory.mktemp("cuda")
    return compile_for_cpu(ALL, where), emulated(ALL, where)


@pytest.mark.every_case
@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(ALL)), ids=[k.symbol for k in ALL])
def test_both_targets_give_the_same_bytes(number: int, both: tuple[dict[str, Any], dict[str, Emulated]]) -> None:
    kernel, (functions, cuda) = ALL[number], both
    of_it = cuda[kernel.symbol]
    given = drawn(kernel, of_it.launch, number)
    message, memory = run_on_cpu(functions[kernel.symbol], given)
    for how in WAYS[number % len(WAYS)]:
        made, held = run_emulated(of_it, given, how)
        assert made == message, how
        assert all(map(same, held, memory, strict=True)), how


STARTS = (LaunchConfig(2, FORWARD, 0), LaunchConfig(3, BACKWARD, 1), LaunchConfig(5, SHUFFLED, 3, 11))


@pytest.mark.every_case
@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(OF_ROUTES)), ids=[k.symbol for k in OF_ROUTES])
def test_codecs_at_every_length_with_every_special_number(
    number: int, both: tuple[dict[str, Any], dict[str, Emulated]]
) -> None:
    """All combinations of lengths and numbers, for each codec and block size. The kernels cycle through STARTS."""
    kernel, (functions, cuda) = OF_ROUTES[number], both
    of_it = cuda[kernel.symbol]
    given = drawn(kernel, of_it.launch, number, every(kernel))
    message, memory = run_on_cpu(functions[kernel.symbol], given)
    made, held = run_emulated(of_it, given, STARTS[number % len(STARTS)])
    assert made == message and all(map(same, held, memory, strict=True))


def codec_of(written: str) -> Codec:
    spec = pipeline.to_spec(Source("spec", f"relax gradients {{ compress = {written} }}"), {})
    return next(e.codec for e in exchanges(to_program(spec).bodies[0].statements) if e.codec)


@pytest.mark.parametrize("written", ["quadratic", "two_means(64)", "minmax(8, block = 100)"])
def test_all_threads_of_a_thread_block_have_elements(written: str, tmp_path: Path) -> None:
    """The kernel is changed to store the number of the thread in place of each decoded element."""
    source, (launch,) = emit_cuda([build_kernel("decode", codec_of(written), ROUTES[2], "f32")])
    source = re.sub(r"(value_p0_next\[j\] =) .*;", r"\1 threadIdx.x;", source)
    writers = np.full(launch.groups * (launch.per_block or 0), -1, np.float32)
    kernel = Emulated(compiled(source, tmp_path / "writers.so"), launch)
    call(kernel, [Part([writers], writers.size, 0, 0)], [bytes(message_bytes(launch, writers.size))])
    assert set(writers) == set(range(launch.threads))


@pytest.mark.parametrize(
    ("written", "feedback"),
    one_in(4, [("quadratic", {"is_capped": True}), ("two_means(64)", {}), ("mxfp4", {}), ("nf4", {}), ("", {})]),
)
def test_library_codecs_with_short_blocks(written: str, feedback: dict[str, Any], tmp_path: Path) -> None:
    codec = codec_of(written) if written else table_codec()
    kernels = [build_kernel(route.name, codec, route, "f32", **feedback) for route in ROUTES[:2]]  # one also decodes
    functions, cuda = compile_for_cpu(kernels, tmp_path), emulated(kernels, tmp_path, 1)
    for kernel in kernels:
        given = drawn(kernel, cuda[kernel.symbol].launch, 0)
        message, memory = run_on_cpu(functions[kernel.symbol], given)
        made, held = run_emulated(cuda[kernel.symbol], given, STARTS[2])
        assert made == message
        assert all(map(same, held, memory, strict=True))


# --- numbers beyond 32 bits

FAR = 1 << 26
"""The number of preceding blocks, so that elements and bytes have numbers beyond 2^32."""


@pytest.mark.parametrize("route", [0, 2])
def test_blocks_after_2_to_the_32_elements(route: int, tmp_path: Path) -> None:
    """The addresses of the segment and the message are moved back by the size of the preceding blocks."""
    kernel = build_kernel("far", codecs.minmax(8, 96), ROUTES[route], "f32")
    one = emulated([kernel], tmp_path, 1)["far"]
    given = drawn(kernel, one.launch, 3)
    at = next(n for n, part in enumerate(given.parts) if part.elements == 1031)
    whole = given.parts[at]
    before = sum(message_bytes(one.launch, p.elements) for p in given.parts[:at])
    messages = [m[before : before + message_bytes(one.launch, 1031)] for m in given.messages]
    size = None if given.size is None else message_bytes(one.launch, 1031)
    near = KernelInputs([Part(whole.operands, 1031, 0, 5)], messages, size, None, [], None)
    assert FAR * 96 > 2**32
    assert _bytes(run_emulated(one, near, LaunchConfig(2, far=FAR))) == _bytes(run_emulated(one, near, LaunchConfig(2)))


def _bytes(made: tuple[bytes, list[Any]]) -> tuple[bytes, list[bytes]]:
    return made[0], [a.tobytes() for a in made[1]]
