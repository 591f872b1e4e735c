"""On a slow link, NCCL's sockets get a TCP keepalive."""

import gpu
import pytest
import torch
import torch.distributed as dist
from keepalive import idle_seconds
from pool import Pool
from pretended_hosts import on_host
from waiting import until

import relaxc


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
