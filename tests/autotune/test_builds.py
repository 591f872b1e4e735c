"""A plan is built in the background."""

import ctypes
import shutil
import threading
from pathlib import Path

import pytest
import torch
from waiting import HANG, until

import relaxc
from relaxc.autotune.builds import BuildRequest, PlanBuild, build
from relaxc.build.kernels import LIBRARY
from relaxc.build.runtime_library import build_runtime, torch_flags

CPU = torch.device("cpu")


@pytest.fixture
def cache(request: pytest.FixtureRequest) -> Path:
    """A cache that has only the runtime."""
    runtime = build_runtime().parent
    cache: Path = request.getfixturevalue("own_cache")
    shutil.copytree(runtime, cache / "runtime" / runtime.name)
    return cache


@pytest.mark.slow
def test_two_builds_give_one_plan_with_its_kernels_and_the_runtime(cache: Path) -> None:
    builds = [PlanBuild("bf16", CPU, ["f32"]) for _ in range(2)]
    until(lambda: all(build.is_ready or build.error for build in builds))
    assert [build.error for build in builds] == ["", ""]
    first, second = (build.plan for build in builds)
    assert first is not None and first == second
    assert all(file is not None and file.is_relative_to(cache) for file in (first.folder, first.runtime))


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["bf16", pytest.param("three_bits", marks=pytest.mark.slow)])
def test_only_the_kernels_of_the_given_dtypes_are_compiled(spec: str, cache: Path) -> None:
    build = PlanBuild(spec, CPU, ["bf16"])
    until(lambda: build.is_ready or build.error)
    assert build.plan is not None, build.error
    assert build.plan.manifest.hash == relaxc.compile(spec).manifest.hash
    library = ctypes.CDLL(str(build.plan.folder / LIBRARY))
    kernels = [kernel for body in build.plan.manifest.bodies for kernel in body.kernels]
    compiled = {kernel.symbol for kernel in kernels if hasattr(library, kernel.symbol)}
    assert compiled == {kernel.symbol for kernel in kernels if kernel.dtype == "bf16"}


@pytest.mark.slow
def test_a_plan_in_the_cache_is_ready_at_once_without_a_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    first = PlanBuild("bf16", CPU, ["f32"])
    until(lambda: first.is_ready or first.error)
    monkeypatch.setenv("CXX", "false")
    monkeypatch.setattr("relaxc.autotune.builds.BackgroundCall", None)
    assert PlanBuild("bf16", CPU, ["f32"]).plan == first.plan is not None


def test_a_missing_compiler_is_an_error(
    cache: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CXX", raising=False)
    build = PlanBuild("bf16", CPU)
    assert "no C++ compiler was found" in until(lambda: build.error) and build.plan is None
    assert tuple(capfd.readouterr()) == ("", "")


def test_the_runtime_and_the_plan_are_built_side_by_side(monkeypatch: pytest.MonkeyPatch) -> None:
    both_have_started = threading.Barrier(2, timeout=HANG)
    for name in ("build_runtime", "_build_plan"):
        monkeypatch.setattr(f"relaxc.autotune.builds.{name}", lambda *_, **__: both_have_started.wait())
    build(BuildRequest("bf16", ("f32",), (), torch_flags()))
