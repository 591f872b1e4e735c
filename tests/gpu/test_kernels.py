"""Every kernel gives the same bytes on a GPU as on a CPU, for any grid and alignment.

This tests the rounding, barriers and shuffles of the GPU itself, which kernels/cuda/test_kernels.py emulates.
"""

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import manual_codecs as codecs
import pytest
import torch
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
    cubin = build_cubin(edit(source), "sm_{}{}".format(*torch.cuda.get_device_capability(0)))
    return compile_for_cpu(kernels, folder), device.loaded(cubin.read_bytes(), launches)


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
