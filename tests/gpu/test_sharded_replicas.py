"""Two replicas of two GPUs in an elastic run. FSDP uses NCCL within each replica."""

import os
import time
from typing import Any

import gpu
import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from pool import Pool
from ports import free_port
from torch.distributed.device_mesh import init_device_mesh
from waiting import HANG

import relaxc
from relaxc.elastic.store import serve


def join_late(rank: int, _workers: int, spec: str, address: str, ports: list[int]) -> list[Any]:
    """The second replica joins after the first has made a step. Return this rank's weights."""
    replica, shard = divmod(rank, 2)
    store = dist.distributed_c10d._get_default_store()
    dist.destroy_process_group()
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports[replica]), RANK=str(shard), WORLD_SIZE="2")
    os.environ["LOCAL_RANK"] = str(rank)  # torch binds NCCL to this device
    device = gpu.use_device(rank)
    membership = relaxc.membership(address, sharded=True, heartbeat_timeout=HANG)
    assert "cuda:nccl" in dist.get_backend_config()
    torch.manual_seed(replica)
    model = sharded.shard(sharded.Net(15).to(device), init_device_mesh("cuda", (2,)))
    optimizer, plan = torch.optim.AdamW(model.parameters(), lr=0.01), loops.plan(spec)
    if replica:
        store.wait([address])
    relaxed = plan.attach(model, optimizer, membership=membership)
    while True:
        optimizer.zero_grad()
        sharded.loss(model, sharded.batch(rank, relaxed.iterations).to(device)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        store.set(address, "trains")
        if relaxed.every(2) and membership.workers == 2:
            break
        time.sleep(0.2)
    relaxed.detach()
    states = [state["exp_avg"].to_local() for state in optimizer.state.values()]
    assert {state.device for state in states} == {device}
    return [p.to_local().tolist() for p in model.parameters()]


@pytest.mark.parametrize("spec", ["relax gradients { compress = quadratic }", "relax updates { every = 2 }"])
def test_a_replica_receives_the_state_shard_by_shard(pool: Pool, spec: str) -> None:
    store = serve(0)
    weights = pool.run(join_late, 4, spec, f"127.0.0.1:{store.port}", [free_port(), free_port()])
    assert weights[:2] == weights[2:]
