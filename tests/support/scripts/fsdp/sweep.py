"""A sweep over a flat mesh, whose equal trials each have a new default process group. Rank 0 prints their weights."""

import json
import os

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

RANK = int(os.environ["RANK"])

for trial in range(3):
    dist.init_process_group("gloo", store=dist.FileStore(f"store{trial}", 4), rank=RANK, world_size=4)
    if trial == 2:
        dist.new_group()  # All later groups get other names than in the earlier trials.
    torch.manual_seed(0)
    model = fully_shard(torch.nn.Linear(8, 8), mesh=init_device_mesh("cpu", (4,)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        model(torch.full((4, 8), RANK / 4)).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()
    weights = model.weight.full_tensor().flatten().tolist()
    if RANK == 0:
        print(f"\ncase trial{trial} {json.dumps({'weights': weights})}", flush=True)
    dist.barrier()
    dist.destroy_process_group()
