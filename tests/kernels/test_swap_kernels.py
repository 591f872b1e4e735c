"""The kernels that show and hide the result: their bits against the definition in numpy, and their memory traffic."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import cuda_emulation
import kernel_calls
import numpy as np
import pytest
from cases import one_in
from kernel_calls import Array, Part, element_type, from_bits, real_of, to_bits, unaligned
from sample_plans import manifest_of

from relaxc.build.kernels import build_kernels
from relaxc.compiler.codegen.cpu import emit_kernels
from relaxc.compiler.codegen.kernel_ir import BlockKernel
from relaxc.compiler.codegen.swap_kernels import build_swap
from relaxc.compiler.numerics.codecs import round_to
from relaxc.kinds import ResultPlan
from relaxc.manifest import OWN_WEIGHT, WEIGHT, Operand
from relaxc.reference import swap
from relaxc.resources import folder

RESULTS = {
    "state": ResultPlan("a", is_lead=False, copies=("a", "b")),
    "lead": ResultPlan("a", is_lead=True, copies=("b",)),
    "reversible_state": ResultPlan("a", is_lead=False, copies=("a",), is_reversible=True),
    "reversible_lead": ResultPlan("a", is_lead=True, is_reversible=True),
}
CASES = [
    *((name, "f32") for name in RESULTS),
    *one_in(2, [(name, dtype) for dtype in ("f16", "bf16", "f64") for name in RESULTS]),
]
LENGTHS = (513, 0, 1, 1511)
WITH_RESULT = [
    *sorted(path.stem for path in folder("specs").glob("*.relax") if "\n  result = " in path.read_text()),
    "late_gradients", "relax updates { every = 4 }", "relax updates { every = 4, delay = 2 }",
]  # fmt: skip
Run = Callable[[list[Part]], object]


def kernels_of(name: str, dtype: str) -> list[BlockKernel]:
    both = build_swap(RESULTS[name], dtype, RESULTS[name].needs_copy(dtype))
    return [replace(kernel, symbol=f"{name}_{dtype}_{number}") for number, kernel in enumerate(both)]


@pytest.fixture(scope="module", params=["cpu", "cuda"])
def compiled(request: Any, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Run]:
    kernels = [kernel for case in CASES for kernel in kernels_of(*case)]
    if request.param == "cuda":
        emulated = cuda_emulation.emulated(kernels, tmp_path_factory.mktemp("cuda"), compilers=1)
        return {symbol: partial(cuda_emulation.call, kernel) for symbol, kernel in emulated.items()}
    library = ctypes.CDLL(str(build_kernels(emit_kernels(kernels))))
    return {kernel.symbol: partial(kernel_calls.call, library[kernel.symbol]) for kernel in kernels}


def drawn(dtype: str, elements: int) -> swap.Memory:
    random = np.random.default_rng(elements)
    weight, own, a, b = random.standard_normal((4, elements)).astype(real_of(dtype))
    weight[5:8], a[9::10], b[9::10] = [np.nan, np.inf, -0.0][: len(weight[5:8])], -0.0, -0.0
    return {
        WEIGHT: round_to(weight, dtype),
        OWN_WEIGHT: round_to(own, dtype),
        Operand.state("a"): a,
        Operand.state("b"): b,
    }


def after(kernel: BlockKernel, run: Run, memories: list[swap.Memory]) -> list[swap.Memory]:
    """Return the memory of each parameter after one call of a kernel."""
    types = {each.operand: element_type(each, kernel.dtype) for each in kernel.operands}
    arrays = [
        {operand: unaligned(to_bits(memory[operand], types[operand])) for operand in types} for memory in memories
    ]
    run([Part(list(each.values()), len(each[WEIGHT])) for each in arrays])
    changed = ({operand: from_bits(array, types[operand]) for operand, array in each.items()} for each in arrays)
    return [{**memory, **new} for memory, new in zip(memories, changed, strict=True)]


def bits(values: Array) -> bytes:
    return np.where(np.isnan(values), np.nan, values).astype(np.float64).tobytes()


@pytest.mark.parametrize(("name", "dtype"), CASES)
@np.errstate(all="ignore")
def test_the_kernels_equal_their_definition(name: str, dtype: str, compiled: dict[str, Run]) -> None:
    result, memories = RESULTS[name], [drawn(dtype, elements) for elements in LENGTHS]
    for kernel, definition in zip(kernels_of(name, dtype), (swap.show, swap.hide), strict=True):
        wanted = [definition(result, dtype, result.needs_copy(dtype), memory) for memory in memories]
        memories = after(kernel, compiled[kernel.symbol], memories)
        for found, expected in zip(memories, wanted, strict=True):
            assert not [str(operand) for operand in expected if bits(found[operand]) != bits(expected[operand])]
            found[WEIGHT][::3] = 0.25  # the script edits the result


def accessed_bytes(kernel: BlockKernel) -> int:
    """Count the accesses to f32 arrays in the loop of the generated C++. Only an edit makes a condition true."""
    lines = [line for line in emit_kernels([kernel]).splitlines() if not re.match(r"\s*if \(\w+ != 0\)", line)]
    return 4 * len(re.findall(r"_p\d+\[i\]", "\n".join(lines)))


@pytest.mark.parametrize("spec", WITH_RESULT)
def test_a_swap_moves_at_most_32_bytes_for_an_f32_parameter(spec: str) -> None:
    (body,) = manifest_of(spec).bodies
    assert body.result is not None and body.program is not None
    plans = [plan for plan in body.program.swaps if plan.show.dtype == "f32"]
    moved = [sum(map(accessed_bytes, build_swap(body.result, "f32", plan.has_copy))) for plan in plans]
    assert moved == [plan.moved_bytes for plan in plans]
    assert moved == ([24, 32] if spec == "late_gradients" else [32])  # with offload, a lead has a copy
