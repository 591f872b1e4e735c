"""`make test-versions`: kernels write the same bytes with clang, with Colab's g++ 11, and on aarch64 under qemu."""

import ctypes
import io
import struct
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from environments import newest_clang, program
from folders import ROOT
from kernel_calls import KEY, OWN, SHARED
from kernel_cases import by_routes, fused_kernels
from kernel_inputs import WORKERS, KernelInputs, drawn, run_on_cpu, same

from relaxc.build import compiler
from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.kernel_ir import BlockKernel

pytestmark = pytest.mark.timeout(1800)


@cache
def kernels() -> list[BlockKernel]:
    """Every codec has three kernels of routes in a row, so a step of 4 meets most codecs, and all kernels and types."""
    return [*by_routes()[::4], *fused_kernels()[::5]]


def number(*values: int) -> bytes:
    return struct.pack(f"<{len(values)}q", *values)


def buffer(content: bytes | np.ndarray | None) -> bytes:
    raw = content.tobytes() if isinstance(content, np.ndarray) else content
    return number(-1) if raw is None else number(len(raw)) + raw


def listed(contents: list) -> bytes:
    return number(len(contents)) + b"".join(map(buffer, contents))


def input_of_driver(index: int, given: KernelInputs) -> Iterator[bytes]:
    """The arguments of a kernel, in the order in which kernel_driver.h reads them."""
    yield number(index) + buffer(None if given.size is None else bytes(given.size)) + number(len(given.parts))
    for part in given.parts:
        yield number(part.elements, part.first, part.parameter) + listed(part.operands)
    yield listed(given.messages) + listed(given.near or [])
    yield from (buffer(None if values is None else np.array(values)) for values in (given.weights, given.numbers))
    yield number(WORKERS, KEY, SHARED, OWN)


def build_driver(cxx: list[str], folder: Path) -> Path:
    table = f"const relaxrt_kernel kernels[] = {{{', '.join(kernel.symbol for kernel in kernels())}}};\n"
    driver = Path(__file__).with_name("kernel_driver.h").read_text()
    (folder / "main.cpp").write_text(emit_kernels(kernels()) + table + driver)
    flags = [flag for flag in compiler.KERNEL_FLAGS if flag not in ("-shared", "-march=native")]
    subprocess.run([*cxx, *flags, "-w", f"-I{ROOT / 'runtime'}", "main.cpp", "-o", "main"], cwd=folder, check=True)
    return folder / "main"


@pytest.mark.optimized
@pytest.mark.parametrize("target", ["aarch64", "clang++", "newest-clang", "g++-11"])
def test_kernels_write_the_bytes_of_this_machine(target: str, tmp_path: Path) -> None:
    if target == "aarch64":
        command = [program("qemu-aarch64"), build_driver([program("aarch64-linux-gnu-g++"), "-static"], tmp_path)]
    else:
        cxx = str(newest_clang()) if target == "newest-clang" else program(target)
        command = [build_driver([cxx, "-march=native"], tmp_path)]
    here = ctypes.CDLL(str(build_kernels(emit_kernels(kernels()))))
    different = []
    for index, (kernel, launch) in enumerate(zip(kernels(), emit_cuda(kernels())[1], strict=True)):
        given = drawn(kernel, launch, index)
        request = b"".join(input_of_driver(index, given))
        answer = io.BytesIO(subprocess.run(command, input=request, capture_output=True, check=True).stdout)
        message, operands = run_on_cpu(here[kernel.symbol], given)
        equal = [answer.read(len(message)) == message]
        equal += [same(own, np.frombuffer(answer.read(own.nbytes), own.dtype)) for own in operands]
        if not all(equal):
            different.append(kernel.symbol)
    assert not different, f"{len(different)} of {len(kernels())} kernels differ"
