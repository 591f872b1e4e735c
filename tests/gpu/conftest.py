"""A test fails if the mock GPU reports a mistake in any of its processes."""

import os
from collections.abc import Iterator

import gpu
import pytest
from pool import Pool

from relaxc.build.runtime_library import build_runtime


def pytest_collection_finish() -> None:
    """Build the runtime outside the time limit of any test."""
    build_runtime()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("mock_nccl") and gpu.IS_MOCK and not gpu.HAS_MOCK_NCCL:
        pytest.skip("needs TEST_NCCL=mock")


@pytest.fixture(scope="session", autouse=True)
def _prepare(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Give each process of xdist its own file of reports, before the pool starts."""
    reports = tmp_path_factory.mktemp("mock-gpu") / "reports"
    reports.touch()
    os.environ["MOCK_GPU_REPORTS"] = str(reports)


@pytest.fixture(scope="module")
def socket_pool() -> Iterator[Pool]:
    """Workers that use NCCL only within `gpu.through_sockets`."""
    workers = Pool()
    yield workers
    workers.close()


@pytest.fixture(autouse=True)
def _no_reports() -> Iterator[None]:
    yield
    reports = list(dict.fromkeys(gpu.take_reports()))
    assert not reports, "\n".join(["the mock GPU reported:", *reports[:20]])
