"""A worker whose GPU can't run the plan's kernels, or gives wrong results, warns and goes on with offload."""

import shutil
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import gpu
import pytest
import torch
from cuda_launcher import without_whole_blocks
from fixed_gradients import SPECS, backward, model_of, plan_of
from log_lines import warned
from pool import Pool

import relaxc
from relaxc.build import nvrtc
from relaxc.build.kernels import CUDA_KERNEL, CUDA_SOURCE
from relaxc.cli.doctor import examine
from relaxc.cli.finding import Level
from relaxc.errors import BuildError
from relaxc.worker.setup.kernel_loading import KernelFiles

SHAPES = {"a": (9, 37), "b": (1,)}
SPEC = "relax gradients { compress = 8bit }"
WITH_SCALES = "relax gradients {{ compress = minmax(4, block = {block}), equilibrate = 32 }}"
INVALID_IMAGE, OUT_OF_RESOURCES = 200, 701
"""Values of CUresult."""


def with_wrong_kernel(plan: Any, folder: Path) -> Any:
    """Return a copy of the plan in which the GPU's kernels divide by a wrong number of workers."""
    shutil.copytree(plan.folder, folder / "plan")
    source = folder / "plan" / CUDA_SOURCE
    right = source.read_text()
    source.write_text(right.replace("call.workers", "(call.workers + 1)"))
    assert source.read_text() != right
    return replace(plan, folder=source.parent)


def fault(name: str) -> AbstractContextManager[Any]:
    return {
        "no NVRTC": lambda: patch.object(nvrtc, "_candidates", lambda: iter(())),
        "old card": lambda: patch.object(nvrtc, "_installed", lambda _: (nvrtc.Nvrtc("", (13, 0), (999,)),)),
        "not loaded": lambda: gpu.settings(load_error=INVALID_IMAGE),
        "not launched": lambda: gpu.settings(launch_error=OUT_OF_RESOURCES),
        "ROCm": lambda: patch.object(torch.version, "hip", "7.0"),
    }.get(name, nullcontext)()


def train(rank: int, plan: Any, device: Any) -> tuple[list[float], str]:
    model = model_of(SHAPES).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    relaxed = plan.attach(model, optimizer)
    for iteration in range(2):
        optimizer.zero_grad()
        backward(model, rank, iteration)
        optimizer.step()
    transport = relaxed.stats()["transport"]
    relaxed.detach()
    return model["a"].flatten().tolist(), transport


def with_fault_on_rank_1(rank: int, _workers: int, name: str, folder: Path) -> tuple[list[str], str]:
    plan = plan_of(SPEC, SHAPES)
    wanted, _ = train(rank, plan, "cpu")
    device, name = gpu.use_nccl(), name if rank == 1 else ""
    with fault(name), warned() as caught:
        found, transport = train(rank, with_wrong_kernel(plan, folder) if name == "wrong" else plan, device)
    assert found == wanted
    return [line for line in caught if "offload" in line], transport


@gpu.only_mock_gpu
@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("wrong", "RX0596: these kernels give other results on cuda:1 than on the CPU"),
        ("not launched", "RX0596: the self-test of the kernels failed on cuda:1"),
        ("no NVRTC", "RX0534"),
        ("old card", "RX0531"),
        ("not loaded", "RX0536"),
        ("ROCm", "RX0597: the model is on a GPU of AMD (ROCm)"),
    ],
)
def test_one_worker_falls_back_to_offload_and_all_take_gloo(name: str, said: str, pool: Pool, tmp_path: Path) -> None:
    healthy, ((warning,), transport) = pool.run(with_fault_on_rank_1, 2, name, tmp_path)
    assert healthy == ([], "gloo") and transport == "gloo"
    assert warning.startswith("rank 1: this worker goes on with offload=True") and said in warning


def launches_of_self_test(rank: int, _workers: int, spec: str) -> tuple[int, int]:
    plan = relaxc.compile(spec)
    files = KernelFiles(plan.manifest, plan.folder)
    with gpu.counting() as counts:
        files.for_device(gpu.use_device(rank), {"f16", "bf16", "f32", "f64"})
    return counts.launches, len(plan.manifest.launches)


@pytest.mark.parametrize("spec", ["hierarchical", "dgc", SPECS["modulo"]])
def test_each_right_kernel_runs_once_and_passes(spec: str, pool: Pool) -> None:
    ((launches, kernels),) = pool.run(launches_of_self_test, 1, spec)
    assert launches == kernels or not gpu.IS_MOCK


@pytest.mark.parametrize("spec", ["two_bits", WITH_SCALES.format(block=32), WITH_SCALES.format(block=16384)])
def test_each_kernel_that_does_nothing_in_whole_blocks_is_refused(spec: str, tmp_path: Path) -> None:
    plan = relaxc.compile(spec)
    source = Path(shutil.copytree(plan.folder, tmp_path / "plan")) / CUDA_SOURCE
    kernels = CUDA_KERNEL.finditer(source.read_text())
    broken = {k["symbol"] for k in kernels if k["symbol"].endswith("f32") and without_whole_blocks(k[0]) != k[0]}
    source.write_text(without_whole_blocks(source.read_text()))
    with pytest.raises(BuildError, match="RX0596") as raised:
        KernelFiles(plan.manifest, source.parent).for_device(torch.device("cuda", 0), {"f32"})
    assert set(raised.value.message.rpartition(": ")[2].split(", ")) == broken


def test_the_doctor_runs_the_self_test() -> None:
    found = {finding.name: finding for finding in examine()}
    assert [found[name].level for name in ("GPU", "driver", "NVRTC", "self-test")] == [Level.OK] * 4, found
    assert "sm_" in found["GPU"].detail and "kernels give the results of the CPU" in found["self-test"].detail


@gpu.only_mock_gpu
def test_the_doctor_reports_a_failed_self_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MOCK_GPU_SKIP_KERNELS", "1")
    (found,) = (finding for finding in examine() if finding.name == "self-test")
    assert found.level is Level.WARN and "RX0596" in found.detail and "offload=True" in found.help


def with_state(rank: int, _workers: int, name: str) -> tuple[list[float], list[str]]:
    spec = f"algorithm a() {{\n state {name} = 0\n {name} += mean(grad)\n grad = {name}\n step\n}}\nrelax with a"
    with warned() as caught:
        return train(rank, plan_of(spec, SHAPES), gpu.use_nccl())[0], [line for line in caught if "offload" in line]


@pytest.mark.parametrize("name", ["stack", "factors"])
def test_a_state_may_have_the_name_of_an_operand_of_the_scales(name: str, pool: Pool) -> None:
    assert pool.run(with_state, 2, name) == pool.run(with_state, 2, "total")
