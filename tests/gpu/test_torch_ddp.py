"""The DDP tests in torch's wheel, on two ranks, with the patches of `relaxc run`.

To see whether a test passes without relaxc, set TEST_WITHOUT_RELAXC=1.
"""

import itertools
import os
import re
import traceback
import unittest
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from functools import cache
from pathlib import Path
from unittest.mock import patch

import gpu
import pytest
import torch
import torch.distributed as dist
from exact_plans import served_by_plans
from pool import Pool
from waiting import HANG

from relaxc.base.run_environment import SPEC

AUTOMATIC, NAMED = BOTH = "automatic", "allreduce"
DIFFERENCES = [
    # relaxc refuses these tests, and its message is the reason.
    ("device_mesh_initialization", BOTH, "RX0457: the wrapper got more than one of process_group, device_mesh"),
    ("no_sync_allreduce_.*hook", [NAMED], "RX0457: the spec would replace the script's communication hook"),
    ("apply_optim_in_backward", [NAMED], "RX0457: DDP steps the optimizers within backward()"),
    ("native_mixed_precision", [NAMED], "RX0457: no plan can serve DDP's argument mixed_precision"),
    ("skip_all_reduce_unused", [NAMED], "RX0457: no plan can serve DDP's argument skip_all_reduce_unused_params"),
    ("ignore_params|param_to_name_mapping$", [NAMED], "RX0457: DDP is told to ignore parameter"),
    ("static_graph_nested_types", [NAMED], "RX0403: the model is wrapped in DistributedDataParallel twice"),
    # The private `_get_ddp_logging_data()` doesn't name the script's hook, since DDP calls only relaxc's hook.
    ("comm_hook_logging", BOTH, "None is not allreduce_hook"),
    # This test of the private `_set_ddp_sink_clone()` forbids `clone`, which a plan calls when it connects.
    ("sink_noclone", BOTH, "clone encountered"),
]
"""The tests that must fail: a pattern of their names, their modes, and a part of the error."""

SELECTED = "ddp|DistributedDataParallel|no_sync|static_graph|unused|hook|localSGD|grads|grad_is_view|stateless|detect"
SELECTED += "|verify_model|different_graph"
LEFT_OUT = [
    "SyncBatchNorm|sync_bn|with_amp|profiling",  # The mock GPU lacks their operators, and the profiler.
    "update_process_group",  # They need four ranks.
    "hook_with_optimizer_parity",  # torch skips them over NCCL.
]
"""Patterns of the tests that don't run here without relaxc either."""
OVER_GLOO = "CPU|cpu|create_graph|grads_same_across_ranks"
HAS_OWN_RACE = "test_ddp_buffer_hook_allreduce_return_future"
"""Its forward pass changes a buffer during the test's own all-reduce, and the mock GPU reports that."""
WITH_RELAXC = "TEST_WITHOUT_RELAXC" not in os.environ


def names_of_tests() -> list[str]:
    """Read the names from the source, since an import of the module changes torch's global settings."""
    source = Path(torch.__file__).parent / "testing/_internal/distributed/distributed_test.py"
    names = re.findall(r"^ {8}def (test_\w+)\(", source.read_text(), re.MULTILINE)
    assert "test_ddp_inference" in names
    return sorted({name for name in names if re.search(SELECTED, name) and not re.search("|".join(LEFT_OUT), name)})


@pytest.fixture(scope="module")
def pools() -> Iterator[dict[str, Pool]]:
    """One pool per backend, since torch's tests read BACKEND once. The workers stay patched, so they aren't shared."""
    with closing(Pool()) as nccl_pool, closing(Pool()) as gloo_pool:
        yield {"nccl": nccl_pool, "gloo": gloo_pool}


@cache
def class_of_tests() -> type:
    """Patch torch as `relaxc run` does, and import its tests."""
    from relaxc.integrations.run.patch_ddp import replace_ddp

    if WITH_RELAXC:
        replace_ddp(torch)
    from torch.testing._internal.distributed import distributed_test

    # torch gives its barriers and some groups timeouts of a few seconds, which are too short for a busy machine.
    distributed_test.timedelta = lambda **_: timedelta(seconds=HANG)

    class Tests(distributed_test.TestDistBackend, distributed_test.DistributedTest._DistTestBase):
        def _barrier(self, wait_for: int | None = None, timeout: float = 0) -> None:
            super()._barrier(wait_for, HANG)

        def _run_uneven_inputs_test(self, *args: object, **kwargs: object) -> None:
            if next(self.uneven_cases) % 19 == 0:  # All 126 cases would take many minutes on the mock GPU.
                super()._run_uneven_inputs_test(*args, **kwargs)

    return Tests


def run_test(rank: int, workers: int, name: str, mode: str, backend: str, folder: Path) -> str:
    """Return "passed", "skipped", or the traceback of the test's error."""
    variables = {"BACKEND": backend, "WORLD_SIZE": str(workers), "TEMP_DIR": str(folder)}
    with patch.dict(os.environ, variables | ({SPEC: mode} if mode == NAMED else {})):
        method = getattr(class_of_tests(), name)  # The method of an instance would start new processes.
        if getattr(method, "__unittest_skip__", False):
            return "skipped"
        test = class_of_tests()(name)
        test.uneven_cases = itertools.count()
        test.rank, test.file_name = rank, str(folder / "store")
        dist.destroy_process_group()
        dist.set_debug_level_from_env()  # An earlier test may have raised it.
        gpu.use_device(rank)
        dist.init_process_group(backend, test.init_method, timedelta(seconds=HANG), workers, rank)
        try:
            with served_by_plans():
                method(test)
        except SystemExit, unittest.SkipTest:
            return "skipped"
        except Exception:  # noqa: BLE001 - the caller knows the expected errors
            return traceback.format_exc()
        finally:
            test._barrier()
    return "passed"


@pytest.mark.parametrize("name", names_of_tests())
@pytest.mark.parametrize("mode", BOTH if WITH_RELAXC else ["torch"])
def test_it_passes_or_differs_as_expected(pools: dict[str, Pool], tmp_path: Path, mode: str, name: str) -> None:
    gpu.needs_devices(2)
    (tmp_path / "barrier").mkdir()
    backend = "gloo" if re.search(OVER_GLOO, name) else "nccl"
    results = pools[backend].run(run_test, 2, name, mode, backend, tmp_path)
    if name == HAS_OWN_RACE:
        assert all("aten::add_" in report for report in gpu.take_reports())
    if set(results) == {"skipped"}:
        pytest.skip("torch skips this test")
    for names, modes, error in DIFFERENCES:
        if mode in modes and re.search(names, name):
            assert all(error in result for result in results), "\n".join(results)
            pytest.xfail(error)
    assert set(results) == {"passed"}, "\n".join(results)
