"""`make gpu-check`, as far as it can be tested without a GPU."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
from waiting import HANG

SCRIPT = Path(__file__).resolve().parents[3] / "benchmarks" / "gpu" / "check.py"


@pytest.fixture(scope="module")
def script() -> ModuleType:
    spec = importlib.util.spec_from_file_location("gpu_check", SCRIPT)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # its dataclasses look the module up
    spec.loader.exec_module(module)
    return module


def test_it_has_both_tools_of_the_sanitizer(
    script: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sanitizer = tmp_path / "compute-sanitizer"
    sanitizer.write_text("#!/bin/sh\n")
    sanitizer.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    names = [check.name for check in script.checks()]
    assert names == ["tests", "kernels", "memcheck", "racecheck"]


def test_a_check_that_fails_or_does_not_end_has_failed(script: ModuleType) -> None:
    def outcome(code: str, left: float = HANG, limit: float = HANG) -> tuple[bool, str]:
        result = script.run(script.Check("tests", (sys.executable, "-c", code), limit), left)
        return result.failed, result.message

    assert outcome("print('3 passed')") == (False, "3 passed")
    assert outcome("print('1 failed'); raise SystemExit(1)") == (True, "1 failed")
    assert outcome("import time; time.sleep(600)", limit=0.1) == (True, "did not end in time")
    assert outcome("print('3 passed')", left=1.0) == (True, "left out: no time")


@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_without_a_gpu_nothing_is_checked(script: ModuleType) -> None:
    done = subprocess.run([sys.executable, str(SCRIPT)], capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "nothing was checked" in done.stdout
