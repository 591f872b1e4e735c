"""NVRTC compiles generated kernels of every kind without a GPU, each spec for one of the default architectures: no
spills, no local memory, no contraction, and IEEE division and square root."""

import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import nvcc
import pytest
from cases import round_robin
from nvrtc_of_torch import check_compiling_without_torch
from waiting import HANG

import relaxc
from relaxc.base.resources import folder
from relaxc.build import kernels, nvrtc
from relaxc.build.nvrtc import Compiled
from relaxc.cli import main
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import PlanSources, emit
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.errors import BuildError
from relaxc.plan.parameters import Parameter

F32 = (Parameter(0, "weight", (300, 7), "f32"),)
SAMPLE = {"bytegrad": None, "choco": F32, "one_bit_adam": F32, "topk": None, "moniqua": F32, "dgc": F32,
          "random_k": None, "natural": None, "demo": F32, "user": None, "two_bits": F32}  # fmt: skip
"""The parameters of the model for each spec. None means kernels for all types."""
FUSED = re.compile(r"\b(fma|mad)\.(rn|rz|rm|rp)?\.?(ftz\.)?f(16|32|64)")
ROUGH = re.compile(r"\b(div|sqrt|rcp)\.(approx|full)\S*|\brsqrt\.\S*")


OF_A_LIBRARY = {"user"}
"""Specs with logarithms and powers, for which NVIDIA's library uses fused and inexact operations."""
ELSEWHERE = """codec curved(bits = 5) {
  per block(96)
  send scale: f32 = max(abs(x))
  send level: int(bits) = sign(x) * round(exp(log(abs(x) / scale + 1) * 2) - 0.5)
  receive = scale * sign(level) * sqrt(abs(level)) / 2 ^ bits
}
algorithm user() {
  let mixed = mean(grad, compress = curved)
  state seen = 0
  seen = 0.9 * seen / 2 ^ logb(mixed) + log2(1 + exp(-abs(mixed))) ^ 1.5
  grad = where(seen > 0.1, mixed / (seen + 1), -mixed)
  step
}
relax with user
"""
"""A user's codec with operations that no shipped spec has."""


def emitted(name: str) -> PlanSources:
    source = Source(name, ELSEWHERE) if name == "user" else Source.read(folder("specs") / f"{name}.relax")
    typed = pipeline.to_checked(pipeline.to_spec(source, {}))
    return emit(typed.program, pipeline.to_paths(typed.program), typed.summaries, name, SAMPLE.get(name, F32))


@pytest.fixture(scope="module")
def made_of() -> dict[str, PlanSources]:
    return {name: emitted(name) for name in SAMPLE}


@pytest.fixture(scope="module")
def sources(made_of: dict[str, PlanSources]) -> dict[str, str]:
    return {name: made.cuda for name, made in made_of.items()}


@pytest.fixture(scope="module")
def symbols(made_of: dict[str, PlanSources]) -> dict[str, set[str]]:
    return {name: {launch.symbol for launch in made.manifest.launches} for name, made in made_of.items()}


def compiled(source: str, architecture: str, log: Path) -> Compiled:
    return kernels.compile_for(nvrtc.find(), source, architecture, log)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "architecture"), round_robin(SAMPLE, kernels.ARCHITECTURES))
def test_every_kernel_compiles_without_spills(
    name: str, architecture: str, sources: dict[str, str], symbols: dict[str, set[str]], tmp_path: Path
) -> None:
    made = compiled(sources[name], architecture, tmp_path / "log")
    uses = list(kernels.resources_in(made.log))
    assert {u.kernel for u in uses} == symbols[name]
    assert made.cubin[:4] == b"\x7fELF"
    assert not [u for u in uses if u.spills or u.local]
    assert all(0 < u.registers <= 255 for u in uses)
    if name not in OF_A_LIBRARY:
        assert not FUSED.search(made.ptx), FUSED.search(made.ptx)
        assert not ROUGH.search(made.ptx), ROUGH.search(made.ptx)


@pytest.mark.slow
def test_two_blocks_of_a_fitted_encoder_fit_into_an_sm(tmp_path: Path) -> None:
    """An SM has 65,536 registers. Without a launch bound, this encoder takes 137 for each of its 256 threads."""
    uses = list(kernels.resources_in(compiled(emitted("late_updates").cuda, "sm_120", tmp_path / "log").log))
    assert all(use.registers <= 128 and not use.spills for use in uses), uses


def test_the_patterns_find_inexact_instructions() -> None:
    """With other flags than those of a plan, contraction and fast division are found."""
    text = 'extern "C" __global__ void f(float* a) { a[0] = a[1] * a[2] + a[3] / a[4] + sqrtf(a[5]); }'
    options = ["--gpu-architecture=sm_80", "--use_fast_math"]
    fast = nvrtc.compile_source(nvrtc.find(), text, "fast.cu", options).ptx
    assert FUSED.search(fast) and ROUGH.search(fast)
    slow = nvrtc.compile_source(nvrtc.find(), text, "slow.cu", [*kernels.FLAGS, options[0]]).ptx
    assert not FUSED.search(slow) and not ROUGH.search(slow)
    assert "div.rn.f32" in slow and "sqrt.rn.f32" in slow


@pytest.mark.slow  # test_nvcc.py compiles other kernels
def test_nvcc_compiles_the_same_source(sources: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "kernels.cu").write_text(sources["topk"])
    compiler = nvcc.found()
    assert compiler is not None
    command = [
        compiler,
        "-cubin",
        "-arch=sm_90",
        "--fmad=false",
        "-std=c++17",
        "-Xptxas",
        "-v",
        f"-I{folder('runtime')}",
        "kernels.cu",
        "-o",
        "kernels.cubin",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG, check=False)
    assert done.returncode == 0, done.stderr[:2000]
    assert not [u for u in kernels.resources_in(done.stderr) if u.spills or u.local]


# --- the cache and errors

PLAIN = 'extern "C" __global__ void f(float* a) { a[threadIdx.x] += 1; }\n'


def test_a_cubin_is_compiled_once_for_each_architecture(own_cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = kernels.build_cubin(PLAIN, "sm_80")
    assert first.is_relative_to(own_cache)
    assert kernels.build_cubin(PLAIN, "sm_90") != first
    assert kernels.build_cubin(PLAIN + "\n", "sm_80") != first
    monkeypatch.setattr(nvrtc, "compile_source", None)
    assert kernels.build_cubin(PLAIN, "sm_80") == first


def refused(call: Any) -> BuildError:
    with pytest.raises(BuildError) as caught:
        call()
    return caught.value


def test_a_compiler_error_names_its_line_and_a_log(own_cache: Path) -> None:
    error = refused(lambda: kernels.build_cubin('#include "relaxrt/nothing.h"\n', "sm_80"))
    assert error.code == "RX0532"
    assert "kernels.cu(1)" in error.message and "relaxrt/nothing.h" in error.message
    log = Path((error.help or "").rpartition(" ")[2])
    assert log.is_relative_to(own_cache) and "relaxrt/nothing.h" in log.read_text()


def test_an_unknown_architecture(own_cache: Path) -> None:
    for name in ("sm_81", "sm_7", "hopper", "sm_80a", "sm_080", "sm_٨٠", ""):
        error = refused(lambda name=name: kernels.build_cubin(PLAIN, name))
        assert error.code == "RX0531"
        assert f"does not compile for {name}" in error.message
        assert "sm_80" in (error.help or "") and "sm_100" in (error.help or "")


@pytest.mark.slow
def test_the_nvrtc_of_the_pinned_torch_compiles_in_a_process_without_torch(tmp_path: Path) -> None:
    """constraints.txt pins this NVRTC, so the test also has it with a build of torch for the CPU."""
    check_compiling_without_torch(sys.executable, os.environ, tmp_path)


def test_without_nvrtc(own_cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nvrtc, "_candidates", lambda: iter(["/nowhere/libnvrtc.so.13"]))
    error = refused(lambda: kernels.build_cubin(PLAIN, "sm_80"))
    assert (error.code, error.help) == ("RX0530", nvrtc.INSTALL)
    assert "relaxc[cuda]" in nvrtc.INSTALL


def test_the_nvrtc_of_the_drivers_cuda_is_chosen(monkeypatch: pytest.MonkeyPatch) -> None:
    found = {p: nvrtc.Nvrtc(p, version, (80,)) for p, version in {"a": (12, 8), "b": (13, 5), "c": (12, 9)}.items()}
    monkeypatch.setattr(nvrtc, "_candidates", lambda: iter(found))
    monkeypatch.setattr(nvrtc, "_open", found.get)
    monkeypatch.setattr(nvrtc, "_installed", lambda paths: tuple(found[p] for p in paths))
    assert [nvrtc.find(major).path for major in (None, 12, 13, 11)] == ["b", "c", "b", "b"]


def test_nvrtc_is_chosen_among_those_that_know_the_card(monkeypatch: pytest.MonkeyPatch) -> None:
    installed = [nvrtc.Nvrtc("new", (13, 5), (80, 120)), nvrtc.Nvrtc("old", (12, 6), (70, 80))]
    monkeypatch.setattr(nvrtc, "_installed", lambda _paths: tuple(installed))
    assert [nvrtc.find(major, "sm_70").path for major in (None, 12, 13)] == ["old"] * 3
    assert [nvrtc.find(12, name).path for name in ("sm_80", "sm_120")] == ["old", "new"]
    installed.pop()
    error = refused(lambda: nvrtc.find(13, "sm_70"))
    assert error.code == "RX0531" and error.help == "it compiles for sm_80, sm_120"


def test_a_gpu_newer_than_nvrtc_gets_the_kernels_of_an_older_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch's own kernels run there in the same way."""
    older = replace(nvrtc.find(), architectures=(80, 90, 100))
    monkeypatch.setattr(nvrtc, "_installed", lambda _paths: (older,))
    assert [kernels.architecture_for(each) for each in [(9, 0), (10, 7), (13, 0)]] == ["sm_90", "sm_100", "sm_130"]
    plan = relaxc.compile("bf16")
    cubin = kernels.usable_cubin(plan.folder, plan.manifest, {"f32"}, (10, 7), 13)
    assert ".target sm_100" in cubin.with_name(kernels.PTX).read_text()


# --- the command line

SPEC = "relax gradients { compress = 8bit }\n"


def compile_it(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    status = main.status(["compile", *arguments])
    said = capsys.readouterr()
    return status, said.out, said.err


@pytest.mark.slow
def test_a_plan_for_gpus_and_one_for_a_cpu_have_the_same_hash(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from relaxc.build.plan_directory import read_plan

    (tmp_path / "spec.relax").write_text("relax gradients { compress = bf16 }\n")  # its kernels compile quickly
    made = {}
    for target in ("cpu", "cuda", "cpu,cuda"):
        more = ["--arch", "sm_80,sm_90"] if "cuda" in target else []
        out = str(tmp_path / target)
        arguments = [str(tmp_path / "spec.relax"), "-o", out, "--target", target, *more, "--verbose"]
        status, said, _ = compile_it(capsys, *arguments)
        assert status == 0
        assert ("registers" in said) == ("cuda" in target)
        made[target] = read_plan(tmp_path / target)
    assert len({plan.hash for plan in made.values()}) == 1
    assert [made[t].architectures for t in made] == [(), ("sm_80", "sm_90"), ("sm_80", "sm_90")]
    assert [bool(made[t].cpu) for t in made] == [True, False, True]
    for target in made:
        names = {path.name for path in (tmp_path / target).iterdir()}
        assert {"kernels.cpp", "kernels.cu"} <= names
        assert ("kernels.so" in names) == ("cpu" in target)
        for architecture in ("sm_80", "sm_90"):
            assert (f"kernels.{architecture}.cubin" in names) == ("cuda" in target)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--target", "gpu"], "error[RX0533]: there is no target gpu\n  = help: the targets are cpu and cuda\n"),
        (
            ["--arch", "sm_80"],
            "error[RX0533]: sm_80 is a GPU architecture, and the target is cpu\n  = help: compile with --target cpu,cuda\n",
        ),
        (["--target", ""], "error[RX0533]: no target was given\n  = help: the targets are cpu and cuda\n"),
    ],
)
def test_invalid_targets(arguments: list[str], said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "spec.relax").write_text(SPEC)
    more = "\n`relaxc explain RX0533` says more\n"
    assert compile_it(capsys, str(tmp_path / "spec.relax"), *arguments) == (1, "", said + more)


def test_compile_names_the_architectures_that_nvrtc_knows(capsys: pytest.CaptureFixture[str]) -> None:
    status, _, said = compile_it(capsys, "four_bits", "--target", "cuda", "--arch", "sm_81")
    assert status == 1 and "error[RX0531]: " in said
    assert "does not compile for sm_81" in said and "sm_80" in said


def test_compile_for_gpus_without_nvrtc(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(nvrtc, "_candidates", lambda: iter(()))
    status, _, said = compile_it(capsys, "four_bits", "--target", "cuda")
    assert status == 1 and "error[RX0530]: NVRTC" in said and "relaxc[cuda]" in said
