"""Trains over NCCL, under `relaxc hosts` and `relaxc run`, until the trial of a plan has ended: until_trial.py KIND

KIND is ddp, bf16 (DDP with such parameters), hsdp or zero. The script learns of the trial only from the log.
"""

import json
import logging
import os
import sys

import gpu
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

WIDTH = 96
ENDS_OF_TRIAL = ("the run keeps", "the run goes back", "is ruled out")


class Log(logging.Handler):
    has_ended_trial = False

    def emit(self, record):
        print(line := record.getMessage(), flush=True)
        self.has_ended_trial |= any(end in line for end in ENDS_OF_TRIAL)


def with_adam(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

    def update(loss):
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return model, update


def ddp(model):
    return with_adam(nn.parallel.DistributedDataParallel(model))


def hsdp(model):
    return with_adam(fully_shard(model, mesh=init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))))


def zero(model):
    import deepspeed
    import shims  # noqa: F401

    config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": {"stage": 2, "reduce_bucket_size": 10**5}}
    engine = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), config=config)[0]

    def update(loss):
        engine.backward(loss)
        engine.step()

    return engine, update


def on_all_ranks(value):
    dist.all_gather_object(values := [None] * dist.get_world_size(), value)
    return values


def train(kind, device):
    torch.manual_seed(0)
    dtype = torch.bfloat16 if kind == "bf16" else torch.float32
    probe = torch.randn(32, WIDTH).to(device, dtype)
    wrap = {"ddp": ddp, "bf16": ddp, "hsdp": hsdp, "zero": zero}[kind]
    model, update = wrap(nn.Linear(WIDTH, WIDTH).to(device, dtype))
    torch.manual_seed(1 + dist.get_rank())

    def loss_of(inputs):
        return (model(inputs) - inputs).square().mean()

    with torch.no_grad():
        first = loss_of(probe).item()
    while not any(on_all_ranks(log.has_ended_trial)):
        for _ in range(4):
            update(loss_of(torch.randn(8, WIDTH).to(device, dtype)))
    with torch.no_grad():
        return {"first": first, "last": on_all_ranks(loss_of(probe).item())}


del os.environ["RELAXC_RUN_LOG_LEVEL"]  # The lines then go to the handler below.
logging.basicConfig(level=logging.INFO, handlers=[log := Log()])
os.environ["LOCAL_RANK"] = os.environ["RANK"]  # The emulated hosts share the GPUs of one machine.
with gpu.through_sockets(os.environ["RELAXC_HOST"], os.environ["GLOO_SOCKET_IFNAME"]):
    device = gpu.use_device(int(os.environ["RANK"]))
    dist.init_process_group("nccl")
    result = train(sys.argv[1], device)
    if dist.get_rank() == 0:
        print(f"\ncase {sys.argv[1]} {json.dumps(result)}", flush=True)
    dist.destroy_process_group()
