"""Training between hosts over NCCL's TCP sockets. test_specs.py does the same for each spec of the library."""

import re
import subprocess
import sys
from pathlib import Path

import gpu
import pytest
import torch
from fixed_gradients import loss, model_of
from launches import launch
from pool import Pool
from pretended_hosts import on_host
from zero_runs import with_deepspeed

import relaxc

UNTIL_TRIAL = Path(__file__).with_name("scripts") / "until_trial.py"
SHAPES = {"weight": (33, 37), "bias": (33,)}


class Gradients(torch.nn.Module):
    """A model whose gradients have the same bits on every device."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = model_of(SHAPES)

    def forward(self, rank: int, iteration: int) -> torch.Tensor:
        return loss(self.weights, rank, iteration)


def train(rank: int, folder: Path, device: torch.device | str, transport: str) -> torch.Tensor:
    model = relaxc.DistributedDataParallel(Gradients().to(device), spec=folder, transport=transport)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    for iteration in range(6):
        model(rank, iteration).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert model.relaxed.stats()["transport"] == transport
    model.detach()
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().cpu()


def compare_with_cpu(rank: int, _workers: int, folder: Path) -> None:
    with on_host("abcd", rank), gpu.through_sockets(str(rank)):
        wanted = train(rank, folder, "cpu", "gloo")
        assert torch.equal(train(rank, folder, gpu.use_nccl(), "nccl"), wanted)


def test_delayed_gossip_from_a_compiled_folder_gives_the_bits_of_the_cpu(socket_pool: Pool, tmp_path: Path) -> None:
    architecture = "sm_{}{}".format(*torch.cuda.get_device_capability())
    options = ["--target", "cpu,cuda", "--arch", architecture, "-o", tmp_path / "plan"]
    spec = "compress=8bit, topology=ring, delay=2"
    subprocess.run([sys.executable, "-m", "relaxc", "compile", spec, *options], check=True)
    socket_pool.run(compare_with_cpu, 4, tmp_path / "plan")


@pytest.mark.skipif(gpu.HAS_MOCK_NCCL, reason="the mock NCCL doesn't use the emulated link")
@pytest.mark.parametrize(("kind", "options"), [("ddp", ""), ("hsdp", ""), ("zero", "--shards host")])
def test_the_default_switches_to_a_plan_on_a_slow_link(kind: str, options: str) -> None:
    """The link, the times, the build and the connection are real. The trial may end either way."""
    with with_deepspeed():  # On a busy machine the store answers so late that the plan would take Gloo.
        found = launch(f"--transport nccl {options}", "torch._dynamo", UNTIL_TRIAL, [kind], network="1Mbps")[kind]
    assert re.search(r"a step takes .* with \w+_bits", found["log"]), found["log"]
    assert len(set(found["last"])) == 1, "the replicas differ"
    assert found["last"][0] < found["first"]
