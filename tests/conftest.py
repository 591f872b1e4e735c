"""Options of the whole suite."""

import atexit
import gc
import os
import re
from collections.abc import Iterator
from pathlib import Path

import cases
import pytest
from hypothesis import HealthCheck, settings
from pool import Pool
from worker_processes import WorkerProcesses

from relaxc.build.compiler import OPTIMIZE
lazy from relaxc.build.runtime_library import build_runtime

MALLOC_SETTINGS = "glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=268435456:glibc.malloc.hugetlb=1"
"""Subprocesses keep freed memory and use huge pages, which saves page faults."""

settings.register_profile("new", deadline=None, suppress_health_check=[HealthCheck.too_slow])
# A commit must give the same verdict in each run, so the examples are fixed unless `--hypothesis-profile new` is given.
settings.register_profile("fixed", settings.get_profile("new"), derandomize=True)
settings.load_profile("fixed")

pytest_plugins = ["forked_python.dispatcher", "real_clocks", "sampling"]
collect_ignore = ["gpu"]  # pytest still collects this folder if its arguments name it
GPU_TESTS = Path(__file__).resolve().with_name("gpu")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--update-golden", action="store_true", help="rewrite the expected texts; read the diff before you commit"
    )
    parser.addoption("--all", action="store_true", help="also run the slow tests, and more cases of the others")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Set the environment, before test modules choose their cases and before other processes start."""
    paths = [str(config.rootpath), str(config.rootpath / "tests" / "support")]  # the latter has sitecustomize.py
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*paths, os.environ.get("PYTHONPATH")]))
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # several test files run at the same time on few cores
    os.environ.setdefault("GLIBC_TUNABLES", MALLOC_SETTINGS)
    os.environ[cases.VARIABLE] = "1" if config.getoption("--all") else "0"
    hide_gpus_from_other_tests(config)


def hide_gpus_from_other_tests(config: pytest.Config) -> None:
    """Let only tests/gpu see a GPU, so that all other tests give the same results on each machine."""
    paths = [(config.invocation_params.dir / argument.partition("::")[0]).resolve() for argument in config.args]
    need_gpu = {path.is_relative_to(GPU_TESTS) for path in paths}
    if need_gpu == {True, False}:
        raise pytest.UsageError("run tests/gpu separately, since the other tests must not see a GPU")
    if need_gpu != {True}:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        os.environ.pop("TEST_GPU", None)  # tests/gpu/run.py sets the variable


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import a file whose tests are all slow, since each process of `make test` would pay for its imports."""
    if config.getoption("--all") or not collection_path.match("test_*.py"):
        return None
    return bool(re.search(r"^pytestmark = \[?pytest.mark.slow\b", collection_path.read_text(), re.MULTILINE)) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave slow tests to `make test-all`."""
    if not config.getoption("--all"):
        items[:] = [item for item in items if not item.get_closest_marker("slow")]


def pytest_collection_finish(session: pytest.Session) -> None:
    has_workers = any({"pool", "processes"}.intersection(item.fixturenames) for item in session.items)
    if has_workers and not session.config.getoption("--collect-only"):
        build_runtime()  # outside of any test's timeout, also if pytest is started without make
    gc.freeze()  # later collections then skip the objects of all imported modules


def pytest_unconfigure() -> None:
    gc.unfreeze()  # The bindings of triton would report its frozen objects as leaks.
    atexit.unregister(gc.freeze)  # see sitecustomize.py


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Let the test and its commands compile kernels with -O0, which takes a fifth of the time, unless it tests them."""
    is_of_kernels = item.path.is_relative_to(Path(__file__).with_name("kernels"))
    os.environ[OPTIMIZE] = "1" if is_of_kernels or item.get_closest_marker("optimized") else "0"


@pytest.fixture
def update_golden(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--update-golden"))


@pytest.fixture(scope="session")
def pool_of_session() -> Iterator[Pool]:
    workers = Pool()
    yield workers
    workers.close()


@pytest.fixture(scope="module")
def pool(pool_of_session: Pool) -> Iterator[Pool]:
    """Real workers, which all tests that train share."""
    yield pool_of_session
    pool_of_session.close_if_threads_have_leaked()


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[WorkerProcesses]:
    """Workers that the test may kill or stop."""
    started = WorkerProcesses(tmp_path)
    yield started
    started.close()


@pytest.fixture
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty build cache for this test and the processes that it starts; the fallback in the temporary folder too."""
    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path / "cache"
