"""Complete exchanges with emulated CUDA kernels on real workers over Gloo. They give the same bytes as the plan for
CPUs."""

from __future__ import annotations

import os
import re
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from cases import one_in
from fake_cuda import fake_driver, fake_nccl, image_of
from fixed_gradients import ITERATIONS, LOW_RANK, SHAPES, SPECS, backward, model_of, plan_of, train
from pool import Pool

from relaxc.runtime.exchange import compression_error

FUSED = "algorithm a { step  weight = weight / 2 + weight / 4 }\nrelax with a"


Shapes = dict[str, tuple[int, ...]]


def on_device(rank: int, workers: int, spec: str, driver: str, image: bytes, shapes: Shapes = SHAPES) -> list[bytes]:
    with fake_nccl(driver, image):
        return train(rank, workers, spec, "cpu", shapes)


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("fake_cuda")


@pytest.fixture(scope="module")
def driver(built: Path) -> str:
    return fake_driver(built)


@pytest.mark.parametrize("name", [*one_in(2, list(SPECS)), "low rank"])
def test_exchanges_with_cuda_kernels_give_the_same_bytes(name: str, pool: Pool, driver: str, built: Path) -> None:
    spec = SPECS.get(name, LOW_RANK)
    plan = plan_of(spec, SHAPES)
    image = image_of(plan, built) if plan.manifest.launches else b""
    on_cpu = pool.run(train, 3, spec, "cpu", SHAPES, timeout=200)
    there = pool.run(on_device, 3, spec, driver, image, timeout=200)
    for rank, (wanted, found) in enumerate(zip(on_cpu, there, strict=True)):
        assert [w == f for w, f in zip(wanted, found, strict=True)] == [True] * (ITERATIONS + 1), rank


def measured_error(rank: int) -> tuple[float | str, ...]:
    model = model_of(SHAPES)
    with patch.object(compression_error, "ITERATIONS_BETWEEN_MEASUREMENTS", 1):
        relaxed = plan_of(SPECS["bytegrad"], SHAPES).attach(model, torch.optim.SGD(model.parameters(), 0.1))
    backward(model, rank, 0)
    relaxed.detach()
    metrics = relaxed.metrics()
    return metrics["compression_error"], metrics["worst_compression_error"], metrics["worst_parameter"]


def same_error(rank: int, _workers: int, driver: str, image: bytes) -> None:
    on_cpu = measured_error(rank)
    with fake_nccl(driver, image):
        assert measured_error(rank) == on_cpu


def test_cuda_kernels_measure_the_same_compression_error(pool: Pool, driver: str, built: Path) -> None:
    pool.run(same_error, 3, driver, image_of(plan_of(SPECS["bytegrad"], SHAPES), built), timeout=200)


def launched(
    rank: int, workers: int, spec: str, driver: str, image: bytes, log: str, shapes: Shapes = SHAPES
) -> list[bytes]:
    os.environ["FAKE_CUDA_LOG"] = log
    try:
        return on_device(rank, workers, spec, driver, image, shapes)
    finally:
        del os.environ["FAKE_CUDA_LOG"]


def grids(log: Path) -> list[tuple[str, int, int]]:
    """The kernel, blocks and threads of each launch."""
    lines = [line.split() for line in log.read_text().splitlines()] if log.exists() else []
    return [(symbol, int(blocks), int(threads)) for symbol, blocks, threads in lines]


def test_every_kernel_of_an_exchange_is_launched_on_the_device(
    pool: Pool, driver: str, built: Path, tmp_path: Path
) -> None:
    """All kernels of the plan run on the device, and their grids are within the limits."""
    spec = SPECS["bytegrad"]
    plan = plan_of(spec, SHAPES)
    pool.run(launched, 3, spec, driver, image_of(plan, built), str(tmp_path / "log"), timeout=200)
    lines = grids(tmp_path / "log")
    threads = {launch.symbol: launch.threads for launch in plan.manifest.launches}
    assert {symbol for symbol, _, _ in lines} == {symbol for symbol in threads if "_measure_" not in symbol}
    assert all(count == threads[symbol] for symbol, _, count in lines)


LARGEST_GRID = 32
"""16 for each of the two multiprocessors of the fake driver."""


@pytest.mark.parametrize("elements", [0, 1, 31 * 32, 32 * 32, 33 * 32, 40_000])
def test_grids_keep_within_limits(elements: int, pool: Pool, driver: str, built: Path, tmp_path: Path) -> None:
    """Nothing is launched for no blocks. If there are more blocks than the GPU runs at once, a thread block works on
    several."""
    spec, shapes = "relax gradients { compress = minmax(8, block = 32) }", {"w": (elements,)}
    plan = plan_of(spec, shapes)
    log = tmp_path / "log"
    found = pool.run(launched, 1, spec, driver, image_of(plan, built), str(log), shapes, timeout=200)
    assert found == pool.run(train, 1, spec, "cpu", shapes, timeout=200)
    launches = {blocks for _, blocks, _ in grids(log)}
    assert launches == ({min(-(-elements // 32), LARGEST_GRID)} if elements else set())


def failing(rank: int, workers: int, spec: str, driver: str, image: bytes) -> str:
    os.environ |= {"FAKE_CUDA_REFUSES": "cuLaunchKernel", "FAKE_CUDA_ERROR": "700"}
    try:
        on_device(rank, workers, spec, driver, image)
    except Exception as error:  # noqa: BLE001 - its text is what is asked for
        return str(error)
    finally:
        del os.environ["FAKE_CUDA_REFUSES"], os.environ["FAKE_CUDA_ERROR"]
    return ""


def test_a_kernel_that_fails_is_named(pool: Pool, driver: str, built: Path) -> None:
    (text,) = pool.run(failing, 1, FUSED, driver, image_of(plan_of(FUSED, SHAPES), built), timeout=200)
    assert re.search(r"kernel relaxc_\w+ was not launched: an illegal memory access was encountered", text), text
