"""Every kernel gives the same bytes on a GPU as on a CPU, for any grid and alignment.

This tests the rounding, barriers and shuffles of the GPU itself, which kernels/cuda/test_kernels.py emulates.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import gpu
import manual_codecs as codecs
import pytest
import torch
from cuda_emulation import CudaCall
from cuda_launcher import Device, Launched, without_whole_blocks
from kernel_cases import ROUTES, by_routes, by_specs, fused_kernels
from kernel_inputs import compile_for_cpu

from relaxc.build.kernels import build_cubin
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import build_kernel
from relaxc.compiler.codegen.kernel_ir import BlockKernel

ALL = [*by_routes(), *fused_kernels(), *by_specs()]
TOGETHER = 24
"""Kernels that are compiled as one source."""
Compiled = tuple[dict[str, Any], dict[str, Launched]]


def compile_for_both(
    kernels: Sequence[BlockKernel], device: Device, folder: Path, edit: Callable[[str], str] = str
) -> Compiled:
    """Compile kernels for the CPU and for the GPU. `edit` changes the source for the GPU."""
    source, launches = emit_cuda(kernels)
    return compile_for_cpu(kernels, folder), device.loaded(cubin_of(edit(source)), launches)


def cubin_of(source: str) -> bytes:
    return build_cubin(source, "sm_{}{}".format(*torch.cuda.get_device_capability(0))).read_bytes()


@pytest.fixture(autouse=True)
def _find_global_races() -> Iterator[None]:
    """Other tests leave this off, since it takes much memory for large tensors."""
    with gpu.settings(global_races=1) if gpu.IS_MOCK else nullcontext():
        yield


@pytest.fixture(scope="module")
def device() -> Device:
    return Device()


@pytest.fixture(scope="module")
def compiled(device: Device, tmp_path_factory: pytest.TempPathFactory) -> Callable[[int], Compiled]:
    """Return a function that compiles one part of the kernels."""

    @cache
    def compile_part(part: int) -> Compiled:
        return compile_for_both(ALL[part * TOGETHER : (part + 1) * TOGETHER], device, tmp_path_factory.mktemp("cpu"))

    return compile_part


@pytest.mark.parametrize("number", range(len(ALL)), ids=[k.symbol for k in ALL])
def test_every_kernel_on_the_gpu(number: int, compiled: Callable[[int], Compiled]) -> None:
    functions, launched = compiled(number // TOGETHER)
    kernel = ALL[number]
    launched[kernel.symbol].assert_matches(functions[kernel.symbol], kernel, number, [(1, 0), (7, 1), (64, 3)])


@pytest.mark.parametrize("dtype", ["f32", "bf16"])
def test_the_inputs_reach_the_code_for_whole_blocks_with_scales(dtype: str, device: Device, tmp_path: Path) -> None:
    kernel = build_kernel("decode", codecs.fitted(2.5), ROUTES[2], dtype, has_scales=True)
    functions, launched = compile_for_both([kernel], device, tmp_path, without_whole_blocks)
    launched["decode"].assert_matches(functions["decode"], kernel, 0, [(1, 1)])  # no block is aligned
    with pytest.raises(AssertionError):
        launched["decode"].assert_matches(functions["decode"], kernel, 0, [(1, 0)])


EXCHANGE_IN_SCRATCH = """
#include "relaxrt/cuda/kernel.h"
extern "C" __global__ void exchange(relaxrt_cuda_call call) {{
  volatile uint8_t* const scratch = call.scratch + blockIdx.x * call.scratch_bytes;
  scratch[threadIdx.x] = 1;
  {barrier};
  scratch[64 + threadIdx.x] = scratch[threadIdx.x ^ {distance}];
}}
"""
OF_THREADS = "exchange: race: two threads access global memory without a barrier between them"


@gpu.only_mock_gpu
@pytest.mark.parametrize(
    ("barrier", "distance", "scratch_bytes", "reports"),
    [
        ("__syncthreads()", 32, 128, []),
        ("__syncwarp()", 1, 128, []),
        ("", 1, 128, [OF_THREADS]),
        ("__syncwarp()", 32, 128, [OF_THREADS]),
        ("__syncthreads()", 32, 64, ["exchange: race: two thread blocks access global memory"]),
    ],
)
def test_a_race_in_global_memory_is_reported(
    barrier: str, distance: int, scratch_bytes: int, reports: list[str], device: Device
) -> None:
    launch = SimpleNamespace(symbol="exchange", threads=64)
    cubin = cubin_of(EXCHANGE_IN_SCRATCH.format(barrier=barrier, distance=distance))
    scratch = torch.zeros(256, dtype=torch.uint8, device="cuda:0")
    call = CudaCall(scratch=scratch.data_ptr(), scratch_bytes=scratch_bytes)
    device.run(device.loaded(cubin, [launch])["exchange"].function, launch, 2, call)
    assert gpu.take_reports() == reports
