"""A run on GPUs needs no C++ compiler once the runtime is cached, and compiles nothing after `relaxc prebuild`."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import gpu
import pytest
from launches import launch
from ports import free_port

from relaxc.build.runtime_library import build_runtime

SCRIPTS = Path(__file__).with_name("scripts")
RELAXC = [sys.executable, "-m", "relaxc"]
KINDS = ("runtime", "objects", "plans", "autotuned", "kernels", "cubins")


@pytest.fixture
def cache(request: pytest.FixtureRequest) -> Path:
    """A cache that has only the runtime."""
    runtime = build_runtime().parent
    cache: Path = request.getfixturevalue("own_cache")
    shutil.copytree(runtime, cache / "runtime" / runtime.name)
    return cache


def test_a_named_spec_trains_with_only_the_runtime_and_no_compiler(
    cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpu.needs_devices(2)
    monkeypatch.setenv("CXX", "false")
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--master-port={free_port()}", "--nproc-per-node=2"]
    command = [*RELAXC, "run", "--spec", "late_updates", "--", *torchrun, SCRIPTS / "few_steps.py"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "attached late_updates" in done.stderr and "offload" not in done.stderr
    first, last = map(float, re.findall(r"losses (\S+) (\S+)", done.stdout)[0])
    assert last < first
    assert list((cache / "cubins").glob("*/kernels.cubin")) and not (cache / "kernels").exists()


@pytest.mark.skipif(gpu.HAS_MOCK_NCCL, reason="the mock NCCL doesn't use the emulated link")
def test_after_prebuild_a_default_run_switches_in_f32_and_bf16_and_compiles_nothing(cache: Path) -> None:
    def entries() -> set[Path]:
        return {entry for kind in KINDS for entry in (cache / kind).glob("*")}

    gpu.needs_devices(4)
    subprocess.run([*RELAXC, "prebuild"], check=True)
    prebuilt = entries()
    for kind in ("ddp", "bf16"):
        log = launch("--transport nccl", "torch._dynamo", SCRIPTS / "until_trial.py", [kind], "1Mbps")[kind]["log"]
        assert re.search(r"a step takes .* with \w+_bits", log), log
    assert entries() == prebuilt
