"""Automatic mode over NCCL never steps with a failed exchange, and a switch never ends a run for lack of memory."""

import os
import re
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
from pool import Pool
from simulated_link import TORCH, simulated_link
from torch import nn
from torchrun import output_of, start_command

import relaxc

pytestmark = gpu.only_mock_gpu

FAST, SLOW = 0.005, 1.0
"""The invented seconds for which a step of DDP waits."""
STEPS = 24
"""The run has switched and ended its trial after this many steps on a slow link."""
LAUNCH_FAILED = 719
"""The driver's code for a failed kernel."""


def backward(model: nn.Module, rank: int) -> None:
    device = next(model.parameters()).device
    loops.loss(model, [part.to(device) for part in loops.batch(rank, 0)]).backward()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, passes: int = 1) -> None:
    for _ in range(STEPS):
        optimizer.zero_grad()
        with model.no_sync():
            for _ in range(passes - 1):
                backward(model, rank)
        backward(model, rank)
        optimizer.step()


def with_failed_exchange(rank: int, workers: int, hosts: str, how: str) -> str:
    device, fails = gpu.use_nccl(), rank == workers - 1
    with simulated_link(hosts, SLOW) as link:
        model = relaxc.DistributedDataParallel(loops.mlp().to(device), device_ids=[device.index])
        optimizer = loops.sgd(model)
        train(model, optimizer, rank)
        assert (link.plan, model.relaxed.stats()["transport"]) == ("four_bits", "nccl"), link.lines
        before = [weight.detach().cpu() for weight in model.parameters()]
        if fails and how == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        failure = gpu.settings(launch_error=LAUNCH_FAILED) if fails else nullcontext()
        with failure, pytest.raises(RuntimeError) as raised:
            backward(model, rank)
        with pytest.raises(RuntimeError):  # A loop that catches the error gets no later mean either.
            backward(model, rank)
        torch.cuda.synchronize()  # No kernel of NCCL still waits for the failed worker.
        loops.same([weight.detach().cpu() for weight in model.parameters()], before)
    if how == "killed":
        torch.distributed.group.WORLD.abort()  # An orderly end of the script's own group would wait for the lost rank.
    return str(raised.value)


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize(("hosts", "how"), [("ab", "kernel"), ("aabb", "kernel"), ("abc", "killed")])
def test_a_failed_exchange_raises_an_error_in_backward_on_all_workers(pool: Pool, hosts: str, how: str) -> None:
    """The abort of NCCL lets the waiting kernels decode buffers that were never received."""
    errors = pool.run(with_failed_exchange, len(hosts), hosts, how, failing=int(how == "killed"))
    pool.close()
    assert all("RX0603" in error for error in errors), errors


def with_full_memory(rank: int, _workers: int, has_views: bool) -> list[str]:
    device = gpu.use_nccl()
    module = nn.Sequential(nn.Linear(6, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 3)).to(device)
    with simulated_link("ab", FAST) as link:
        model = relaxc.DistributedDataParallel(module, device_ids=[device.index], gradient_as_bucket_view=has_views)
        optimizer = loops.sgd(model, lr=1e-4)
        train(model, optimizer, rank, passes=2)
        free, total = torch.cuda.mem_get_info()
        link.wait = SLOW
        with gpu.settings(memory_mb=((total - free) >> 20) + 1) if rank == 1 else nullcontext():
            train(model, optimizer, rank, passes=2)
        assert link.plan == TORCH and link.builds, link.lines
    return link.lines


@pytest.mark.parametrize("has_views", [False, True])
def test_with_memory_just_above_the_peak_of_ddp_the_run_goes_on_and_says_what_helps(
    pool: Pool, has_views: bool
) -> None:
    """Only rank 1 lacks memory, and rank 0 writes the log."""
    (line,) = (line for line in pool.run(with_full_memory, 2, has_views)[0] if "memory" in line)
    assert "can't try four_bits" in line and "--offload" in line
    assert ("gradient_as_bucket_view=True" in line) != has_views


def on_small_cards(rank: int, _workers: int, has_direct_link: bool) -> str:
    device = gpu.use_nccl()
    peer_access = patch("torch.cuda.can_device_access_peer", return_value=True) if has_direct_link else nullcontext()
    with simulated_link("aab", SLOW) as link, gpu.settings(memory_mb=2048), peer_access:
        model = relaxc.DistributedDataParallel(loops.mlp().to(device), device_ids=[device.index])
        train(model, loops.sgd(model), rank)
        plan = link.plan
        model.detach()
    return plan


@pytest.mark.parametrize(("has_direct_link", "plan"), [(False, "four_bits"), (True, TORCH)])
def test_only_gpus_with_a_direct_link_need_gigabytes_for_nccl(pool: Pool, has_direct_link: bool, plan: str) -> None:
    assert pool.run(on_small_cards, 3, has_direct_link) == [plan] * 3


@pytest.mark.skipif(gpu.HAS_MOCK_NCCL, reason="the mock NCCL doesn't use /dev/shm")
def test_a_small_dev_shm_leaves_the_run_with_ddp(monkeypatch: pytest.MonkeyPatch) -> None:
    if subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("this machine allows no user namespace")
    monkeypatch.setenv("NCCL_MAX_NCHANNELS", "2")
    own_shm = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=2g tmpfs /dev/shm && exec "$@"', "sh"]
    output = output_of(start_command(*own_shm, sys.executable, str(Path(__file__).parent / "scripts" / "small_shm.py")))
    results = re.findall(r"finished with allreduce: -?[\d.]+", output)  # Two ranks may print into one line.
    assert len(results) == 3 and len(set(results)) == 1 and "NCCL can't connect" in output, output
