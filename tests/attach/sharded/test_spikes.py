"""If one shard has a NaN gradient, no shard applies the huge gradients of that step."""

import math

import loops
import pytest
import torch
import torch.distributed as dist
from families import FAMILIES, hold_store
from pool import Pool
from ports import free_port
from sharded import make_mesh
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import relaxc


def train(rank: int, spec: str, mesh: DeviceMesh, **options: object) -> float:
    """Return the largest weight of this shard. One batch gives shard 0 a NaN gradient, and shard 1 a spike."""
    torch.manual_seed(0)
    model = fully_shard(nn.Linear(4, 2), mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    relaxed = loops.plan(spec).attach(model, optimizer, **options)
    for t in range(16):
        targets = torch.tensor([[math.nan, -9999] if (rank, t) == (2, 3) else [0.0, 0.0]])
        nn.functional.mse_loss(model(torch.ones(1, 4)), targets).backward()
        if nn.utils.get_total_norm([weight.grad for weight in model.parameters()]).full_tensor().isfinite():
            optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return float(model.weight.detach().to_local().abs().max())


def worker(rank: int, _workers: int, spec: str) -> float:
    mesh = make_mesh()
    return train(rank, spec, mesh["shard"], group=mesh["replicate"])


def member(rank: int, _workers: int, spec: str, ports: list[int]) -> float:
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{ports[1 + rank // 2]}", rank=rank % 2, world_size=2)
    hold_store(rank, ports[0])
    membership = relaxc.membership(f"127.0.0.1:{ports[0]}", min_workers=2, sharded=True)
    return train(rank, spec, init_device_mesh("cpu", (2,)), membership=membership)


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("spec", [FAMILIES["exact"], FAMILIES["local"], FAMILIES["gossip"], "late_updates"])
def test_no_shard_applies_a_spike(pool: Pool, spec: str) -> None:
    assert max(pool.run(worker, 4, spec)) < 1


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("family", ["exact", "local"])
def test_no_shard_of_a_member_applies_a_spike(pool: Pool, family: str) -> None:
    assert max(pool.run(member, 4, FAMILIES[family], [free_port() for _ in range(3)])) < 1
