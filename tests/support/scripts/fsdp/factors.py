"""One backward pass for each mesh, divide factor and dtype: factors.py DEVICE FACTOR,... DTYPE,... WAY,...

The factor 0 stands for none. The way `sums` forces FSDP to use sums, and `default` doesn't. Rank 0 prints the gradients.
"""

import itertools
import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

DEVICE, RANK = sys.argv[1], int(os.environ["RANK"])


def gradients(mesh, factor, dtype, way):
    torch.manual_seed(0)
    # With one rank, NCCL skips the last of these 4,225 elements.
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1)).to(DEVICE)
    fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=getattr(torch, dtype)))
    if int(factor):
        model.set_gradient_divide_factor(float(factor))
    if way == "sums":
        model.set_force_sum_reduction_for_comms(True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(RANK)
    (model(torch.randn(4, 64).to(DEVICE)) - 1).square().mean().backward()
    found = [weight.grad.full_tensor().flatten()[-64:].tolist() for weight in model.parameters()]
    optimizer.zero_grad()
    return {"gradients": list(itertools.chain(*found)), "has_plan": hasattr(model, "relaxed")}


if DEVICE == "cuda":
    os.environ["LOCAL_RANK"] = str(RANK)  # The pretended hosts share their GPUs, and torch binds NCCL to this one.
    torch.cuda.set_device(RANK)
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
MESHES = {
    "all": init_device_mesh(DEVICE, (4,)),
    "experts": init_device_mesh(DEVICE, (2, 2), mesh_dim_names=("hosts", "experts"))["hosts"],
}
for name, *row in itertools.product(MESHES, *(values.split(",") for values in sys.argv[2:])):
    try:
        result = gradients(MESHES[name], *row)
    except Exception as error:  # noqa: BLE001 - the test reads it
        result = {"error": str(error)}
    if RANK == 0:
        print(f"\ncase {'_'.join((name, *row))} {json.dumps(result)}", flush=True)
dist.barrier()
dist.destroy_process_group()
