"""The test scripts in accelerate's wheel that train with DDP, on two GPUs under `relaxc run`."""

import re
from pathlib import Path

import gpu
import pytest
from torchrun import on_two_workers, output_of, start

SCRIPTS = ["test_script", "test_sync", "test_distributed_data_loop", "test_ddp_comm_hook"]


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("mode", ["automatic", "allreduce"])
def test_the_script_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, script: str) -> None:
    gpu.needs_devices(2)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCRIPT", script)
    options = [] if mode == "automatic" else ["--spec", mode]
    command = on_two_workers(Path(__file__).parent / "scripts" / "of_accelerate.py", "exact_plans", "torch._dynamo")
    output = output_of(start("-m", "relaxc", "run", *options, "--", *command))
    served = re.findall(r"has passed, and plans have served (\d+)", output)
    assert len(served) == 2, output
    # Each model of test_ddp_comm_hook makes only one exchange, and automatic mode begins without a plan.
    assert "0" not in served or (mode, script) == ("automatic", "test_ddp_comm_hook"), output
