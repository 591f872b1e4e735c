"""Every kernel gives the same bytes on a GPU as on a CPU, for any grid and alignment.

This tests the rounding, barriers and shuffles of the GPU itself, which kernels/cuda/test_kernels.py emulates.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
import torch
from cuda_launcher import Device, Launched
from kernel_cases import by_routes, by_specs, fused_kernels
from kernel_inputs import compile_for_cpu

from relaxc.build.kernels import build_cubin
from relaxc.compiler.codegen.cuda import emit_cuda

ALL = [*by_routes(), *fused_kernels(), *by_specs()]
TOGETHER = 24
"""Kernels that are compiled as one source."""
Compiled = tuple[dict[str, Any], dict[str, Launched]]


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> Callable[[int], Compiled]:
    """Return a function that compiles one part of the kernels, for the CPU and for the GPU."""
    architecture, device = "sm_{}{}".format(*torch.cuda.get_device_capability(0)), Device()

    @cache
    def compile_part(part: int) -> Compiled:
        kernels = ALL[part * TOGETHER : (part + 1) * TOGETHER]
        source, launches = emit_cuda(kernels)
        on_gpu = device.loaded(build_cubin(source, architecture).read_bytes(), launches)
        return compile_for_cpu(kernels, tmp_path_factory.mktemp("cpu")), on_gpu

    return compile_part


@pytest.mark.parametrize("number", range(len(ALL)), ids=[k.symbol for k in ALL])
def test_every_kernel_on_the_gpu(number: int, compiled: Callable[[int], Compiled]) -> None:
    functions, launched = compiled(number // TOGETHER)
    kernel = ALL[number]
    launched[kernel.symbol].assert_matches(functions[kernel.symbol], kernel, number, [(1, 0), (7, 1), (64, 3)])
