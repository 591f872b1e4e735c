"""Trains with DDP, FSDP2 and replicate(), and prints what must be the same with and without `relaxc run`."""

import hashlib
from pathlib import Path
from unittest.mock import patch

import loops
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import fully_shard

from relaxc.autotune.timer import StepTimer
from relaxc.autotune.times import StepSample


def show(case, text):
    if dist.get_rank() == 0:
        print(f"case {case}: {text}", flush=True)


def train(case, model):
    optimizer = loops.sgd(model)
    for step in range(12):
        loops.step(model, optimizer, dist.get_rank(), step)
    weights = [getattr(weight, "_local_tensor", weight).detach() for weight in model.parameters()]
    bits = hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in weights)).hexdigest()
    show(case, f"{bits}, {len(dist.distributed_c10d._world.pg_map)} process groups")


# On a busy machine even the loopback is slow, so the steps get invented times.
patch.object(StepTimer, "_read", lambda _, ended: StepSample(ended.number, ended.steps, 0.1, [0.001])).start()
patch("relaxc.model.trace.tracer.graph_of", side_effect=SystemExit("a trace")).start()
dist.init_process_group("gloo")

train("ddp", nn.parallel.DistributedDataParallel(loops.mlp()))

with_hook = nn.parallel.DistributedDataParallel(loops.mlp())
with_hook.register_comm_hook(None, fp16_compress_hook)
train("hook", with_hook)

mesh = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
train("fsdp", fully_shard(loops.mlp(), mesh=mesh))

module = loops.mlp()
train("replicate", replicate(module, ignored_modules=[module[0]]))

layers = nn.parallel.DistributedDataParallel(nn.Sequential(*(nn.Linear(6, 6) for _ in range(8))))
layers(torch.ones(6)).sum().backward()
loops.sgd(layers).step()
dcp.save(layers.module.state_dict(), checkpoint_id="checkpoint")
sizes = [file.stat().st_size for file in sorted(Path("checkpoint").glob("*.distcp"))]
show("checkpoint", f"rank 0 writes {sizes[0] / sum(sizes):.0%}")
dist.destroy_process_group()
