"""Every kernel gives the same bytes on a GPU as on a CPU, for any grid and alignment.

This tests the rounding, barriers and shuffles of the GPU itself, which kernels/cuda/test_kernels.py emulates.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from cuda_launcher import Device, Launched
from kernel_cases import by_routes, by_specs, fused_kernels
from kernel_inputs import compile_for_cpu

from relaxc.build.cuda_kernels import build_cubin
from relaxc.compiler.codegen.cuda import emit_cuda

ALL = [*by_routes(), *fused_kernels(), *by_specs()]
CHUNKS = 8


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], dict[str, Launched]]:
    architecture = "sm_{}{}".format(*torch.cuda.get_device_capability(0))
    sources = [emit_cuda(ALL[n::CHUNKS]) for n in range(CHUNKS)]
    with ThreadPoolExecutor(CHUNKS) as compilers:
        images = list(compilers.map(lambda s: build_cubin(s[0], architecture).read_bytes(), sources))
    device = Device()
    cuda = [device.loaded(image, launches) for image, (_, launches) in zip(images, sources, strict=True)]
    return compile_for_cpu(ALL, tmp_path_factory.mktemp("cpu")), {s: one for found in cuda for s, one in found.items()}


@pytest.mark.timeout(600)  # the first one compiles all
@pytest.mark.parametrize("number", range(len(ALL)), ids=[k.symbol for k in ALL])
def test_every_kernel_on_the_gpu(number: int, both: tuple[dict[str, Any], dict[str, Launched]]) -> None:
    functions, launched = both
    kernel = ALL[number]
    launched[kernel.symbol].assert_matches(functions[kernel.symbol], kernel, number, [(1, 0), (7, 1), (64, 3)])
