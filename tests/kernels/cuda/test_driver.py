"""A plan's kernels on a device: which are chosen, how they are laid out, and the errors that need no GPU."""

import ctypes
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from launch_sizes import blocks_of, message_bytes
from torch import nn

import relaxc
from relaxc.attach.plan import Plan, open_plan
from relaxc.base.resources import folder
from relaxc.build import compiler, nvrtc
from relaxc.build import kernels as cuda_kernels
from relaxc.build.kernels import Targets
from relaxc.build.plan_directory import usable_library
from relaxc.build.runtime_library import load_runtime
from relaxc.compiler import driver, pipeline
from relaxc.compiler.codegen.cuda import emit_cuda
from relaxc.compiler.codegen.exchange_kernels import Kernels
from relaxc.compiler.codegen.plan import program_plan
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.errors import BuildError, ModelError, RelaxError
from relaxc.model.parameters import read_parameters
from relaxc.plan.message_layout import Field
from relaxc.plan.parameters import Parameter
from relaxc.worker.setup import kernel_loading as devices
from relaxc.worker.setup import memory_check

CUDA0 = torch.device("cuda", 0)
CODED = "relax gradients { compress = 8bit }\n"
GPUS = (Parameter(0, "weight", (8, 5), "f32"),)


def compiled(targets: Targets, text: str = CODED) -> Plan:
    spec = pipeline.to_spec(Source("<text>", text), {})
    return open_plan(driver.build(pipeline.to_checked(spec), {}, "text", GPUS, targets=targets))


@pytest.fixture(scope="module")
def runtime() -> Any:
    return load_runtime()


def refused(call: Any) -> RelaxError:
    with pytest.raises(RelaxError) as caught:
        call()
    return caught.value


# --- choice of kernels


@pytest.mark.parametrize(
    ("carried", "capability", "taken"),
    [
        (("sm_80", "sm_90", "sm_100"), (8, 0), "sm_80"),
        (("sm_80", "sm_90", "sm_100"), (8, 9), "sm_80"),
        (("sm_80", "sm_86", "sm_89"), (8, 6), "sm_86"),
        (("sm_80", "sm_90", "sm_100"), (9, 0), "sm_90"),
        (("sm_80", "sm_90", "sm_100"), (10, 3), "sm_100"),
        (("sm_80", "sm_90", "sm_100"), (12, 0), None),
        (("sm_90",), (8, 0), None),
        (("sm_86",), (8, 0), None),
        ((), (8, 0), None),
    ],
)
def test_the_newest_fitting_cubin_is_chosen(
    carried: tuple[str, ...], capability: tuple[int, int], taken: str | None
) -> None:
    """NVIDIA's rule: a cubin runs on GPUs of its major version, from its minor version on."""
    assert cuda_kernels.newest_compatible(carried, capability) == taken


@pytest.mark.slow
def test_kernels_for_a_newer_gpu_are_compiled_and_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = compiled(Targets(False, ("sm_80",)))
    assert plan.folder is not None
    assert cuda_kernels.usable_cubin(plan.folder, plan.manifest, ["f32"], (8, 6)) == plan.folder / "kernels.sm_80.cubin"
    made = cuda_kernels.usable_cubin(plan.folder, plan.manifest, ["f32"], (12, 0))
    assert made.parent.parent.name == cuda_kernels.CUBIN_KIND
    monkeypatch.setattr(nvrtc, "compile_source", None)
    assert cuda_kernels.usable_cubin(plan.folder, plan.manifest, ["f32"], (12, 0)) == made


@pytest.mark.slow
@pytest.mark.usefixtures("own_cache")  # A cached cubin with all dtypes would serve as well.
def test_a_cubin_has_only_the_kernels_of_the_dtypes_that_are_asked_for() -> None:
    """The plan is for no particular model. One cubin is built with the plan, and one for a newer GPU afterwards."""
    checked = pipeline.to_checked(pipeline.to_spec(Source("<text>", "relax gradients { compress = bf16 }"), {}))
    plan = open_plan(driver.build(checked, {}, "text", None, targets=Targets(False, ("sm_80",), ("f16",))))
    assert plan.folder is not None
    kernels = [kernel for body in plan.manifest.bodies for kernel in body.kernels]
    for capability in ((8, 0), (9, 0)):
        cubin = cuda_kernels.usable_cubin(plan.folder, plan.manifest, ["f16"], capability).read_bytes()
        found = {kernel.symbol for kernel in kernels if kernel.symbol.encode() + b"\0" in cubin}
        assert found == {kernel.symbol for kernel in kernels if kernel.dtype == "f16"}


@pytest.mark.slow
def test_without_nvrtc_kernels_for_another_gpu_are_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    plans = [compiled(Targets(True)), compiled(Targets(False, ("sm_80",)))]
    monkeypatch.setattr(nvrtc, "_candidates", lambda: iter(()))
    for plan, others in zip(plans, ["CPUs", "sm_80"], strict=True):
        assert plan.folder is not None
        error = refused(lambda plan=plan: cuda_kernels.usable_cubin(plan.folder, plan.manifest, ["f32"], (12, 0)))
        assert error.code == "RX0534"
        assert error.message == (
            f"the plan has kernels for {others}, not for sm_120, and NVRTC, which compiles them, was not found"
        )
        assert (error.help or "").endswith("or compile the plan with --target cuda --arch sm_120")


def test_a_plan_for_gpus_serves_a_model_on_the_cpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    plan = compiled(Targets(False, ("sm_80",)))
    assert not plan.manifest.cpu and plan.folder is not None
    assert usable_library(plan.folder, plan.manifest, ["f32"]).is_file()

    def absent() -> None:
        raise BuildError("RX0501", "no C++ compiler was found", "install one")

    monkeypatch.setattr("relaxc.build.kernels.find", absent)
    monkeypatch.setattr(compiler, "find", absent)
    assert usable_library(plan.folder, plan.manifest, ["f32"]).is_file(), "kernels in the cache need no compiler"
    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path / "empty"))
    error = refused(lambda: usable_library(plan.folder, plan.manifest, ["f32"]))
    assert error.code == "RX0514"
    assert error.message.endswith("has no kernels for CPUs, and no C++ compiler was found")
    assert "--target cpu" in error.help


# --- drivers


def test_without_a_driver() -> None:
    with suppress(OSError):
        ctypes.CDLL("libcuda.so.1")  # `find_library` would miss a driver in LD_LIBRARY_PATH.
        pytest.skip("this machine has a driver")
    plan = compiled(Targets())
    error = refused(lambda: devices.device_library(plan.folder, plan.manifest, ["f32"], CUDA0))
    assert error.code == "RX0535"
    assert error.message.startswith("the model is on a GPU, and CUDA's driver can't be loaded: libcuda.so.1")
    assert error.help == devices.UPDATE


def test_a_model_on_two_devices_is_refused() -> None:
    apart = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta"))
    assert refused(lambda: read_parameters(apart)).code == "RX0404"


# --- how kernels are laid out


def launches() -> list[Any]:
    found = []
    sources = [Source.read(folder("specs") / f"{name}.relax") for name in (
        "bytegrad", "dgc", "choco", "moniqua", "natural", "qsgd"
    )]  # fmt: skip
    for source in (*sources, Source("more", "relax gradients { compress = topk(1e20) }")):
        typed = pipeline.to_checked(pipeline.to_spec(source, {}))
        kernels = Kernels(("f32", "f64"))
        for body in pipeline.to_paths(typed.program).bodies:
            if body.gradient is not None:
                from relaxc.compiler.codegen.exchange_kernels import gradient_exchange

                gradient_exchange(body.gradient, kernels)
            if body.paths:
                program_plan(body, kernels)
        found += emit_cuda(tuple(kernels.by_symbol.values()))[1]
    return found


def test_the_runtime_and_the_protocol_have_the_same_message_layout(runtime: Any) -> None:
    """plan/message_layout.py computes offsets of segments in Python, device_call.cpp in C++."""
    seen: set[tuple[Field, ...]] = set()
    for launch in launches():
        made = runtime.LaunchPlan(**devices._launch(launch))
        seen.add(launch.fields)
        for elements in (0, 1, 2, 7, 15, 16, 17, 511, 512, 513, 1000, 4096, 99991, 2**31 + 5):
            assert made.blocks(elements) == blocks_of(launch, elements)
            assert made.message(elements) == message_bytes(launch, elements), (launch, elements)
    assert len(seen) > 5


# --- memory


def test_a_full_gpu_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory that torch has reserved and does not use counts as free."""
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (1000, 10_000))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: 500)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda device: 200)
    memory_check.require_free_memory(1300, CUDA0)
    with pytest.raises(ModelError, match=r"RX0425.*the plan needs .* on cuda:0 beside the model, and .* are free"):
        memory_check.require_free_memory(1301, CUDA0)


def test_a_plan_without_kernels_for_a_device() -> None:
    """An uncompressed mean uses the streams of the device but no kernels, so no driver is needed."""
    plan = relaxc.compile("relax gradients", model=nn.Linear(2, 2))
    assert not plan.manifest.launches
    assert devices.device_library(plan.folder, plan.manifest, ["f32"], torch.device("cpu")) is not None
    assert msgspec.to_builtins(plan.manifest)["architectures"] == ()
