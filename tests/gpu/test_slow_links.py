"""On a slow link, NCCL's sockets get a TCP keepalive, and automatic mode makes only two long steps."""

from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from keepalive import idle_seconds
from pool import Pool
from pretended_hosts import on_host
from simulated_link import simulated_link
from waiting import until

import relaxc
from relaxc.autotune import tuner


def with_plan(rank: int, _workers: int) -> None:
    with on_host("ab", rank), gpu.through_sockets(str(rank)):
        device = gpu.use_nccl()
        model = relaxc.DistributedDataParallel(torch.nn.Linear(8, 8).to(device), spec="bf16", transport="nccl")
        model(torch.ones(8, device=device)).sum().backward()
        before, total = len(idle_seconds()), torch.ones(1, device=device)
        dist.all_reduce(total, group=(later := dist.new_group()))
        assert len(idle_seconds()) > before and model.relaxed.stats()["transport"] == "nccl"
        until(lambda: set(idle_seconds()) == {60})
        dist.all_reduce(total, group=later)
        assert total.item() == 4
        model.detach()


@pytest.mark.skipif(gpu.HAS_MOCK_NCCL, reason="the mock NCCL has no TCP sockets")
def test_the_sockets_of_the_script_of_the_plan_and_of_a_later_group_stay_alive(socket_pool: Pool) -> None:
    gpu.needs_devices(2)
    socket_pool.run(with_plan, 2)


def with_long_waits(rank: int, _workers: int) -> list[str]:
    device, plans = gpu.use_nccl(), []
    with (
        simulated_link("ab", 10.0) as link,
        patch.object(tuner, "time", SimpleNamespace(monotonic=count(0, 10).__next__)),
    ):
        model = relaxc.DistributedDataParallel(loops.mlp().to(device))
        batch = [part.to(device) for part in loops.batch(rank, 0)]
        for _ in range(2):
            loops.loss(model, batch).backward()
            plans.append(link.plan)
        model.detach()
    return plans


def test_the_report_of_the_second_long_step_has_its_time(pool: Pool) -> None:
    gpu.needs_devices(2)
    assert pool.run(with_long_waits, 2) == [["allreduce", "four_bits"]] * 2
