"""nvcc compiles generated kernels without spills, local memory or contraction."""

import re
import subprocess
from pathlib import Path

import nvcc
import pytest
from cuda_launcher import of_a_library
from kernel_cases import by_routes, fitted_kernels, fused_kernels, of_specs
from waiting import HANG

from relaxc.base.resources import folder
from relaxc.compiler.codegen.cuda import emit_cuda

pytestmark = pytest.mark.slow

FLAGS = ("-arch=sm_80", "--fmad=false", "-std=c++17", "-Xptxas", "-v", "-diag-suppress", "177")
SOME = [*by_routes()[::12], *fused_kernels()[::12], *of_specs()[::48], *fitted_kernels()[:5]]
SAMPLE = list({kernel.symbol: kernel for kernel in SOME}.values())


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The messages of ptxas about the sample, and its PTX."""
    compiler = nvcc.found()
    assert compiler, "install what development needs, which has nvcc: pip install -e '.[dev]'"
    where = tmp_path_factory.mktemp("nvcc")
    (where / "kernels.cu").write_text(emit_cuda(SAMPLE)[0])
    command = [compiler, "-cubin", "--keep", *FLAGS, f"-I{folder('runtime')}", "kernels.cu"]
    made = subprocess.run(command, cwd=where, capture_output=True, text=True, timeout=HANG, check=False)
    assert made.returncode == 0, made.stderr[:4000]
    return made.stderr, _ptx(where)


def _ptx(where: Path) -> str:
    (path,) = where.glob("*.ptx")
    return path.read_text()


def test_no_kernel_spills_or_has_local_memory(compiled: tuple[str, str]) -> None:
    """Only kernels that encode sparse values with a second codec have a stack frame, for that codec's arguments."""
    said, _ = compiled
    assert set(re.findall(r"Compiling entry function '(\w+)'", said)) == {kernel.symbol for kernel in SAMPLE}
    functions = re.findall(r"properties for (\w+)\n\s*(\d+) bytes stack frame, (\d+) bytes spill stores", said)
    assert {spilled for _, _, spilled in functions} == {"0"}
    with_frame = {name for name, frame, _ in functions if frame != "0"}
    assert with_frame == {k.symbol for k in SAMPLE if any(f.wire.values is not None for f in k.fields)}


def test_nothing_is_contracted(compiled: tuple[str, str]) -> None:
    _, ptx = compiled
    functions = {m[1]: m[0] for m in re.finditer(r"\.entry (\w+)\([\s\S]*?\n}", ptx)}
    plain = [kernel for kernel in SAMPLE if not of_a_library(kernel)]
    assert set(functions) == {kernel.symbol for kernel in SAMPLE}
    assert len(plain) > len(SAMPLE) // 2
    for kernel in plain:
        text = functions[kernel.symbol]
        assert not re.findall(r"\bfma\.", text), kernel.symbol
        assert not re.findall(r"\b(?:div|sqrt|add|sub|mul)\.\w+(?:\.\w+)*\.?(?:ftz|approx|full|sat)\b", text), (
            kernel.symbol
        )
        assert set(re.findall(r"\b((?:div|sqrt)\.\w+)\.f(?:32|64)", text)) <= {"div.rn", "sqrt.rn"}, kernel.symbol


def test_conversions_to_integers_saturate(compiled: tuple[str, str]) -> None:
    """Conversions of floats to 32 bits are clamped, and NaN becomes 0 (PTX ISA 9.7.9). Levels with fewer bits are
    clamped as floats, never by a conversion. The number of elements that a sparse message keeps has 64 bits."""
    _, ptx = compiled
    conversions = set(re.findall(r"\bcvt(?:\.\w+)*\.[su]\d+\.f\d+\b", ptx))
    assert conversions == {"cvt.rzi.s32.f32", "cvt.rzi.s32.f64", "cvt.rzi.s64.f64"}
