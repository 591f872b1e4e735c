"""The launcher of kernels/gpu/test_kernels.py on the fake driver, with every eighth kernel. If it works here, a
difference on a GPU comes from the GPU."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from cuda_emulation import compiled
from cuda_launcher import Arena, Device, Launched
from fake_cuda import fake_driver
from kernel_cases import by_routes
from kernel_inputs import compile_for_cpu

from relaxc.compiler.codegen.cuda import emit_cuda

SOME = by_routes()[::8]


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], dict[str, Launched]]:
    where = tmp_path_factory.mktemp("launched")
    source, launches = emit_cuda(SOME)
    library = where / "kernels.so"
    compiled(source, library)
    device = Device(fake_driver(where), "cpu")
    return compile_for_cpu(SOME, where), device.loaded(str(library).encode() + b"\0", launches)


@pytest.mark.parametrize("number", range(len(SOME)), ids=[k.symbol for k in SOME])
def test_kernels_one_by_one(number: int, both: tuple[dict[str, Any], dict[str, Launched]]) -> None:
    functions, launched = both
    kernel = SOME[number]
    launched[kernel.symbol].assert_matches(functions[kernel.symbol], kernel, number, [(1, 0), (5, 1)])


def test_a_write_after_the_end_of_an_array_is_noticed() -> None:
    memory = torch.empty(4096, dtype=torch.uint8)
    arena = Arena(memory)
    end = arena.put(np.arange(5.0)) + 40
    arena.send()
    arena.fetch()
    assert arena.gap(end)
    memory[end - memory.data_ptr()] = 1
    arena.fetch()
    assert not arena.gap(end)
