"""The tests that need NCCL also run on a host with one GPU, which their ranks share."""

import os
import subprocess
import sys
from pathlib import Path

import gpu
from waiting import HANG


@gpu.only_mock_gpu
def test_a_test_with_several_ranks_passes_on_one_gpu() -> None:
    test = f"{Path(__file__).with_name('test_trace.py')}::test_the_first_pass_changes_the_roles_over_nccl[compressed-4]"
    command, environment = [sys.executable, "-m", "pytest", "-q", test], os.environ | {"MOCK_GPU_DEVICES": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG, check=False)
    assert "1 passed" in done.stdout, done.stdout
