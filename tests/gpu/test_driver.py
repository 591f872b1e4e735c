"""How a plan's kernels are launched, and what the user reads when the driver refuses them."""

from unittest.mock import patch

import gpu
import pytest
import torch
from fixed_gradients import SHAPES, SPECS, backward, model_of, plan_of, train
from pool import Pool

from relaxc.attach.plan import open_plan
from relaxc.build import native, nvrtc
from relaxc.build.kernels import Targets
from relaxc.compiler import driver, pipeline
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.errors import RelaxError
from relaxc.plan.parameters import Parameter
from relaxc.worker.exchange import kernel_calls
from relaxc.worker.setup.kernel_loading import device_library

pytestmark = gpu.only_mock_gpu

OUT_OF_MEMORY, NO_BINARY_FOR_GPU, ILLEGAL_ADDRESS = 2, 209, 700
"""Values of CUresult."""


def refusal(**settings: int) -> RelaxError:
    """The error of loading a plan's kernels."""
    plan = plan_of(SPECS["bytegrad"], SHAPES)
    with gpu.settings(**settings), pytest.raises(RelaxError) as caught:
        device_library(plan.folder, plan.manifest, ["f32"], torch.device("cuda", 0))
    return caught.value


def test_a_driver_without_a_device() -> None:
    error = refusal(devices=0)
    assert error.code == "RX0535"
    assert error.message.startswith("the model is on a GPU, and CUDA's driver does not start: ")
    assert error.message.endswith("(CUDA_ERROR_NO_DEVICE)")


def test_a_missing_device() -> None:
    with pytest.raises(native.DriverError, match="the driver has no device 7"):
        native.Driver().capability(7)


def test_a_driver_older_than_the_cubin() -> None:
    """First the driver refuses the cubin of the plan, then the cubin that NVRTC compiles here."""
    error = refusal(load_error=NO_BINARY_FOR_GPU, driver_version=12040)
    assert error.code == "RX0536"
    assert error.message.startswith("the driver, which is of CUDA 12.4, does not load the plan's kernels: ")
    assert error.message.endswith("(CUDA_ERROR_NO_BINARY_FOR_GPU)")
    assert error.help == "update the driver, or install the NVRTC that matches it: pip install nvidia-cuda-nvrtc-cu12"


def test_the_package_of_nvrtc_has_no_suffix_since_cuda_13() -> None:
    """The package nvidia-cuda-nvrtc-cu13 exists, but is empty."""
    assert refusal(load_error=NO_BINARY_FOR_GPU, driver_version=13000).help.endswith(" 'nvidia-cuda-nvrtc==13.*'")


def test_without_nvrtc_the_error_of_the_driver_is_reported() -> None:
    spec = pipeline.to_spec(Source("<text>", "relax gradients { compress = bf16 }"), {})
    parameters = (Parameter(0, "weight", (8,), "f32"),)
    plan = open_plan(
        driver.build(pipeline.to_checked(spec), {}, "text", parameters, targets=Targets(False, ("sm_80",)))
    )
    no_nvrtc = patch.object(nvrtc, "_candidates", lambda: iter(()))
    with no_nvrtc, gpu.settings(load_error=NO_BINARY_FOR_GPU), pytest.raises(RelaxError, match="RX0536"):
        device_library(plan.folder, plan.manifest, ["f32"], torch.device("cuda", 0))


def test_no_memory_for_the_kernels() -> None:
    error = refusal(load_error=OUT_OF_MEMORY)
    assert error.code == "RX0425" and "no room for the plan's kernels on the GPU" in error.message


def launch_in_vain(rank: int, _workers: int, spec: str) -> None:
    model = model_of(SHAPES).to(gpu.use_device(rank))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = plan_of(spec, SHAPES).attach(model, optimizer)
    named = pytest.raises(Exception, match=r"kernel relaxc_\w+ was not launched: .*CUDA_ERROR_ILLEGAL_ADDRESS")
    with gpu.settings(launch_error=ILLEGAL_ADDRESS), named:
        backward(model, rank, 0)
        optimizer.step()
        relaxed.detach()


@pytest.mark.parametrize("spec", [SPECS["bytegrad"], "algorithm a { step  weight = weight / 2 }\nrelax with a"])
def test_a_kernel_that_is_not_launched_is_named(spec: str, pool: Pool) -> None:
    """The exchange thread launches the first spec's kernels, and the training thread the second spec's."""
    pool.run(launch_in_vain, 1, spec)


def lose_the_device(rank: int, _workers: int) -> None:
    engine = native.Engine(
        native.Channel(), 0, 1, 0, None, gpu.Callbacks(), tolerates_failures=True,
        device=native.DeviceLibrary(None, gpu.use_device(rank), b"", []),
    )  # fmt: skip
    exchange = engine.make_exchange([native.Piece(0, phases=[[]])])
    engine.start(exchange, 0, deferred=True)
    with gpu.settings(event_error=ILLEGAL_ADDRESS):
        engine.stop()


def test_a_failed_device_does_not_end_the_process(pool: Pool) -> None:
    """Each call of CUDA then throws on the exchange thread, also while the thread handles the first failure."""
    pool.run(lose_the_device, 1)


def count_launches(rank: int, workers: int, spec: str, elements: int) -> tuple[list[bytes], int]:
    model = model_of({"w": (elements,)}).cuda()
    relaxed = plan_of(spec, {"w": (elements,)}).attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
    with gpu.counting() as counts:
        backward(model, rank, 0)
    relaxed.detach()
    return train(rank, workers, spec, "cuda:0", {"w": (elements,)}), counts.launches


@pytest.mark.parametrize("elements", [0, 1, 31 * 32, 32 * 32, 33 * 32, 40_000])
def test_any_number_of_blocks_is_launched(elements: int, pool: Pool) -> None:
    """Nothing is launched for no blocks. A grid has at most 32 thread blocks here, which then take several blocks."""
    spec = "relax gradients { compress = minmax(8, block = 32) }"
    ((found, launches),) = pool.run(count_launches, 1, spec, elements)
    assert [found] == pool.run(train, 1, spec, "cpu", {"w": (elements,)})
    assert (launches > 0) == (elements > 0)


def measure_error(rank: int, _workers: int, device: str) -> tuple[float | str, ...]:
    model = model_of(SHAPES).to(device)
    with patch.object(kernel_calls, "ITERATIONS_BETWEEN_MEASUREMENTS", 1):
        relaxed = plan_of(SPECS["bytegrad"], SHAPES).attach(model, torch.optim.SGD(model.parameters(), 0.1))
    backward(model, rank, 0)
    relaxed.detach()
    metrics = relaxed._worker.metrics.of_interval("", drift=None)
    return metrics["compression_error"], metrics["worst_compression_error"], metrics["worst_parameter"]


def test_the_gpu_measures_the_same_compression_error(pool: Pool) -> None:
    assert pool.run(measure_error, 3, "cuda:0") == pool.run(measure_error, 3, "cpu")
