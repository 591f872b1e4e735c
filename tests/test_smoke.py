"""Tests relaxc from outside, with the commands that a user types. `make smoke` runs this file in about a minute."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import DDP_SCRIPTS
from ports import free_port
from waiting import HANG

pytestmark = [pytest.mark.slow, pytest.mark.optimized]  # All processes start anew, and compile as they do for users.

SPEC = "compress=8bit, topology=ring, delay=2"
SCRIPT = """
import os, torch, torch.distributed as dist
import relaxc

dist.init_process_group("gloo")
rank = dist.get_rank()
module = torch.nn.Linear(2, 1, bias=False)
model = relaxc.DistributedDataParallel(module, spec="build/ring")
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)

first_step, checkpoint = 0, f"rank{rank}.pt"
if os.path.exists(checkpoint):
    first_step, weights, state = torch.load(checkpoint)
    module.load_state_dict(weights)
    optimizer.load_state_dict(state)

for step in range(first_step, 60):
    if step == 10:
        torch.save((step, module.state_dict(), optimizer.state_dict()), checkpoint)
    # Each worker trains only one of the two weights towards 5, so it must learn the other one from its neighbour.
    (model(torch.eye(2)[rank]) - 5).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()

with open(f"weights{rank}.txt", "w") as file:
    print(*module.state_dict()["weight"].flatten().tolist(), file=file)
dist.barrier()
dist.destroy_process_group()
"""


def run(command: str, folder: Path) -> str:
    """Run a shell command in the folder, check that it succeeds, and return its output."""
    if "relaxc hosts" in command:
        skip_without_hosts()
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(
        command, shell=True, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def train(folder: Path) -> tuple[list[float], str]:
    """Run the script on two workers. Return the final weights of both, and the output."""
    output = run(f"torchrun --master-port {free_port()} --nproc-per-node 2 train.py", folder)
    return [float(weight) for rank in "01" for weight in (folder / f"weights{rank}.txt").read_text().split()], output


def test_a_spec_compiles_trains_and_resumes(tmp_path: Path) -> None:
    (tmp_path / "ring.relax").write_text(SPEC)
    run("relaxc compile ring.relax -o build/ring", tmp_path)
    assert {"manifest.json", "kernels.cpp", "kernels.cu"} <= {file.name for file in (tmp_path / "build/ring").iterdir()}

    (tmp_path / "train.py").write_text(SCRIPT)
    weights, output = train(tmp_path)
    assert "attached ring on 2 workers" in output
    assert weights == pytest.approx([5] * 4, abs=0.2)

    resumed_weights, output = train(tmp_path)  # The script now finds its checkpoint.
    assert "step 10: the plan resumes from each rank's own state" in output
    assert resumed_weights == weights


def test_the_autotuner_quantizes_the_gradients_on_a_slow_link(tmp_path: Path) -> None:
    """The script uses only torch's DDP. It trains until the log has the given text, and then compares the replicas."""
    script = f"python {DDP_SCRIPTS / 'until_kept.py'} 'the run keeps'"
    output = run(f"relaxc hosts --hosts 2 --network 2Mbps -- relaxc run -- {script}", tmp_path)
    assert re.search(r"the run switches to \w+_bits", output) and "the replicas are equal" in output, output
