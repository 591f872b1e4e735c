"""What `relaxc compile` and `relaxc prebuild` put into a plan and the cache, and what works without a C++ compiler."""

import ctypes
import itertools
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from cases import one_in
from families import FAMILIES
from pool import Pool
from waiting import HANG

import relaxc
from relaxc.attach import start
from relaxc.autotune.builds import PlanBuild
from relaxc.build import plan_directory
from relaxc.build.kernels import ALL_DTYPES, LIBRARY
from relaxc.build.plan_directory import usable_library
from relaxc.build.runtime_library import build_runtime
from relaxc.cli.main import status
from relaxc.predict.cost_model import CANDIDATES


def half_model() -> torch.nn.Module:
    return torch.nn.Linear(4, 4).half()


@pytest.mark.usefixtures("own_cache")
@pytest.mark.parametrize(
    ("options", "dtypes"),
    [([], {"f32"}), (["--model", f"{__name__}:half_model"], {"f16"}), (["--target=cpu"], set(ALL_DTYPES))],
)
def test_compile_builds_only_the_kernels_that_are_asked_for(
    options: list[str], dtypes: set[str], tmp_path: Path
) -> None:
    assert status(["compile", "bf16", "-o", str(tmp_path / "plan"), *options]) == 0
    library = ctypes.CDLL(str(tmp_path / "plan" / LIBRARY))
    kernels = [kernel for body in relaxc.load(tmp_path / "plan").manifest.bodies for kernel in body.kernels]
    compiled = {kernel.symbol for kernel in kernels if hasattr(library, kernel.symbol)}
    assert compiled == {kernel.symbol for kernel in kernels if kernel.dtype in dtypes}


def averaged_gradient(rank: int, _workers: int, folder: Path) -> float:
    model = torch.nn.Linear(1, 1, bias=False).double()
    relaxed = relaxc.load(folder).attach(model, loops.sgd(model))
    model(torch.tensor([rank], dtype=torch.float64)).backward()
    relaxed.detach()
    return model.weight.grad.item()


def test_attach_builds_the_kernels_that_a_plan_lacks(pool: Pool, tmp_path: Path) -> None:
    assert status(["compile", "bf16", "-o", str(tmp_path)]) == 0
    assert pool.run(averaged_gradient, 2, tmp_path) == [0.5, 0.5]


def averaged_gradient_if_builds_overlap(rank: int, workers: int, folder: Path) -> float:
    """Attach as if the runtime were missing. A barrier times out unless it and the kernels build in parallel."""
    both_have_begun = threading.Barrier(2, timeout=HANG / 2)

    def with_barrier(build: Callable[..., Any]) -> Callable[..., Any]:
        calls = itertools.count()

        def call(*arguments: Any) -> Any:
            if next(calls) == 0:
                both_have_begun.wait()
            return build(*arguments)

        return call

    with (
        patch.object(start, "runtime_is_missing", return_value=True),
        patch.object(start, "load_runtime", with_barrier(start.load_runtime)),
        patch.object(plan_directory, "build_kernels_for", with_barrier(plan_directory.build_kernels_for)),
    ):
        return averaged_gradient(rank, workers, folder)


def test_attach_builds_the_kernels_and_the_runtime_in_parallel(pool: Pool, tmp_path: Path) -> None:
    assert status(["compile", "bf16", "-o", str(tmp_path)]) == 0
    assert pool.run(averaged_gradient_if_builds_overlap, 2, tmp_path) == [0.5, 0.5]


@pytest.mark.usefixtures("own_cache")
def test_without_a_compiler_compile_writes_the_sources_and_run_starts_its_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CXX", "false")
    assert status(["compile", "bf16", "-o", str(tmp_path / "plan")]) == 0
    assert "not compiled, since there is no working C++ compiler" in capsys.readouterr().out
    assert {file.name for file in (tmp_path / "plan").glob("kernels.*")} == {"kernels.cpp", "kernels.cu"}
    assert status(["run", "--spec", "late_updates", "--", "touch", str(tmp_path / "started")]) == 0
    assert (tmp_path / "started").exists()
    assert status(["compile", "bf16", "--target=cpu", "-o", str(tmp_path / "plan")]) == 1
    assert "RX0501" in capsys.readouterr().err


@pytest.mark.usefixtures("own_cache")
@pytest.mark.parametrize("family", one_in(4, FAMILIES))
def test_without_a_compiler_run_starts_its_command_with_each_family(
    family: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CXX", "false")
    assert status(["run", "--spec", FAMILIES[family], "--", "true"]) == 0


def test_prebuild_reports_a_mistake_before_it_builds(own_cache: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["prebuild", "compress = 8bits"]) == 1
    assert "8bits" in capsys.readouterr().err and not list(own_cache.glob("*/*"))


@pytest.mark.slow
def test_after_prebuild_no_plan_needs_a_compiler(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    runtime = build_runtime().parent
    shutil.copytree(runtime, request.getfixturevalue("own_cache") / "runtime" / runtime.name)
    assert status(["prebuild", "bf16"]) == 0
    assert "plans:   four_bits, three_bits, two_bits, bf16" in capsys.readouterr().out
    monkeypatch.setenv("CXX", "false")
    named = relaxc.compile("bf16")
    for dtypes in (["f32"], ["bf16"], ["bf16", "f32"]):
        assert all(PlanBuild(each.spec, torch.device("cpu"), dtypes).is_ready for each in CANDIDATES)
        assert usable_library(named.folder, named.manifest, dtypes).is_file()
