"""No damaged message makes a kernel leave its arrays, or causes undefined behaviour. ASan and UBSan watch the calls."""

import shutil
import subprocess
from pathlib import Path

import pytest
from cuda_emulation import EMULATION
from launch_sizes import blocks_of, message_bytes
from waiting import HANG

from relaxc.base.resources import folder
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import Kernels, gradient_exchange
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.plan.manifest import LaunchPlan

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
CODECS = {
    "floats": "bf16",
    "bytes": "8bit",
    "packed bits": "minmax(3)",
    "signs": "signs",
    "fitted": "fitted(3)",
    "top": "topk(0.3)",
    "top with a codec": "topk(0.3, values = 4bit)",
    "top with a transform": "dct(3, 0.5, 2bit)",
}
"""A codec for each kind of field."""
CALLS = {"cpu": 1000, "cuda": 60}
"""The calls of each kernel. The emulation of CUDA is much slower."""
LENGTHS = (1, 2, 7, 8, 9, 63, 64, 65, 100, 127, 511, 512, 513, 1000, 2047, 4095, 4096, 4097, 6001)
FLAGS = (
    "-Og", "-std=c++17", "-w", "-march=native", "-fno-strict-aliasing", "-fno-sanitize-recover=all",
    "-fsanitize=address,undefined,float-cast-overflow,bounds-strict",
    "-fno-sanitize=alignment,pointer-overflow,null,object-size",
    "-DRELAXRT_INLINE=static inline", "-DRELAXRT_SHARED=static inline", "-I.", "-include", str(HERE / "scratch_arrays.h"),
)  # fmt: skip
CUDA_FLAGS = ("-DON_GPU", "--param=asan-stack=0", "-include", str(EMULATION))
"""ASan can't follow the stacks of the emulation."""

Edit = tuple[str, str, str]
"""A header of the runtime, a text in it, and its replacement."""
SEPARATE_ARRAYS: dict[str, Edit] = {
    "cpu": (
        "cpu/scratch.h",
        "reinterpret_cast<Item*>(first + uintptr_t(number * array_bytes<Real>(items)))",
        "separate_array<Item>(&buffer, number, items)",
    ),
    "cuda": (
        "cuda/segment.h",
        "return reinterpret_cast<Item*>(call.scratch +",
        "return sizeof(Item) > 1 ? separate_array<Item>(call.scratch, number, items) : reinterpret_cast<Item*>(call.scratch +",
    ),
}
"""On a GPU, an array of bytes stays in the buffer, since a called kernel may divide it among its own arrays."""


def kernels_that_read_messages(codec: str) -> list[BlockKernel]:
    kernels = Kernels(("f32",))
    spec = pipeline.to_spec(pipeline.read_spec(f"relax gradients {{ compress = {codec} }}"), {})
    for body in pipeline.to_paths(pipeline.to_checked(spec).program).bodies:
        gradient_exchange(body.gradient, kernels)
    return [kernel for kernel in kernels.by_symbol.values() if kernel.inputs != "none"]


def sizes_of(kernel: BlockKernel, launch: LaunchPlan, elements: int) -> str:
    """Return the initializer of the driver's `Sizes`."""
    blocks, message, real = blocks_of(launch, elements), message_bytes(launch, elements), launch.real_bytes
    by_type = {"scalar": real, "block": real * blocks, "bf16": 2 * elements, "f8": elements}
    operands = ", ".join(str(by_type.get(operand.type, real * elements)) for operand in kernel.operands)
    output = message if launch.encodes else blocks  # A decode check writes a flag for each block.
    return f"{{{elements}, {blocks}, {message}, {output}, {launch.scratch_bytes(elements)}, {{{operands}}}}}"


def row_of(kernel: BlockKernel, launch: LaunchPlan) -> str:
    """Return the initializer of the driver's `Kernel`."""
    sizes = ", ".join(sizes_of(kernel, launch, each) for each in LENGTHS if blocks_of(launch, each) <= 4)
    return f"{{{kernel.symbol}, {1 if kernel.inputs == 'one' else 2}, {launch.threads}, {{{sizes}}}}}"


def run_damaged(codec: str, target: str, where: Path, *edits: Edit) -> subprocess.CompletedProcess[str]:
    """Build the driver with a copy of the runtime's headers, and run it."""
    shutil.copytree(folder("runtime") / "relaxrt", where / "relaxrt")
    for name, old, new in (SEPARATE_ARRAYS[target], *edits):
        text = (header := where / "relaxrt" / name).read_text()
        assert old in text, f"{name} has changed"
        header.write_text(text.replace(old, new))
    kernels = kernels_that_read_messages(codec)
    cuda, launches = emit_cuda(kernels)
    by_symbol = {launch.symbol: launch for launch in launches}
    rows = ", ".join(row_of(kernel, by_symbol[kernel.symbol]) for kernel in kernels)
    # ASan ignores the variables of a named section, in which the emulation keeps shared memory.
    source = "#undef __shared__\n#define __shared__ static\n" + cuda if target == "cuda" else emit_kernels(kernels)
    (where / "main.cpp").write_text(f'{source}\n#define KERNELS {rows}\n#include "{HERE / "driver.cpp"}"\n')
    flags = (*FLAGS, *(CUDA_FLAGS if target == "cuda" else ()))
    subprocess.run(["g++", *flags, "main.cpp", "-o", "driver"], cwd=where, check=True, timeout=HANG)
    command = ["./driver", str(CALLS[target])]
    return subprocess.run(command, cwd=where, capture_output=True, text=True, check=False, timeout=HANG)


@pytest.mark.parametrize("target", CALLS)
@pytest.mark.parametrize("kind", CODECS)
def test_a_damaged_message_causes_no_invalid_access(kind: str, target: str, tmp_path: Path) -> None:
    ran = run_damaged(CODECS[kind], target, tmp_path)
    assert ran.returncode == 0, ran.stderr[:3000]


@pytest.mark.parametrize("target", CALLS)
@pytest.mark.parametrize(("check", "without"), [("if (position < n)", ""), ("ones && j < k", "ones")])
def test_a_removed_bounds_check_of_top_k_is_found(check: str, without: str, target: str, tmp_path: Path) -> None:
    ran = run_damaged(CODECS["top"], target, tmp_path, (f"{target}/top_k.h", check, without))
    assert "AddressSanitizer" in ran.stderr or "runtime error" in ran.stderr
