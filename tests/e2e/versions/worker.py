"""A worker that trains with each family of specs, and prints a JSON object with a digest of its weights for each.

Gradients and steps are exact in every build of torch, so the digests depend on relaxc alone. The environment has the
variables of torchrun, and an optional argument is a free port for the store of an elastic run.
"""

import faulthandler
import hashlib
import json
import os
import sys
import tempfile
import time
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import relaxc
from relaxc.elastic.store import serve

RANK, STEPS = int(os.environ["RANK"]), 48
TIMEOUT = timedelta(minutes=5)
FAMILIES = {
    "exact": "allreduce",
    "compressed": "four_bits",
    "delayed": "relax gradients { compress = 8bit, delay = 1, compensate = none }",
    "local steps": "relax weights { every = 4 }",
    "DiLoCo": "relax updates { every = 4, compress = 4bit }",
    "gossip": "relax weights { topology = ring }",
}


class Distance(nn.Module):
    """Its output is the loss: half of the squared distance of the weights from a target near 1."""

    def __init__(self) -> None:
        super().__init__()
        self.matrix, self.vector = nn.Parameter(torch.zeros(40, 50)), nn.Parameter(torch.zeros(50))

    def forward(self, noise: torch.Tensor) -> torch.Tensor:
        return ((self.matrix - 1 - noise).square().sum() + (self.vector - 1 - noise[0]).square().sum()) / 2


def train(forward: nn.Module, optimizer: torch.optim.Optimizer, steps: int = STEPS, scaler=None) -> None:
    random, scaler = np.random.default_rng(RANK), scaler or torch.amp.GradScaler("cpu", enabled=False)
    for _ in range(steps):
        scaler.scale(forward(torch.from_numpy(random.integers(-8, 9, (40, 50))) / 64)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()


def start() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = Distance()
    return model, torch.optim.SGD(model.parameters(), lr=0.25)


def digest(model: nn.Module) -> str:
    weights = torch.cat([getattr(p, "full_tensor", p.detach)().detach().flatten() for p in model.parameters()])
    assert (weights - 1).abs().mean() < 0.5, f"the weights have not come near their target: {weights}"
    return hashlib.sha256(weights.numpy().tobytes()).hexdigest()[:12]


def finish(model: nn.Module, relaxed: relaxc.AttachedPlan) -> str:
    assert relaxed.metrics()
    relaxed.load_state_dict(relaxed.state_dict())
    with relaxed.consensus():
        result = digest(model)
    relaxed.detach()
    return result


def with_ddp() -> str:
    model, optimizer = start()
    train(DistributedDataParallel(model), optimizer)
    return digest(model)


def with_the_wrapper() -> str:
    model, optimizer = start()
    train(relaxc.DistributedDataParallel(model, spec="allreduce"), optimizer)
    return digest(model)


def with_spec(spec: str, scaler=None, **options) -> str:
    model, optimizer = start()
    relaxed = relaxc.compile(spec, model=model, **options).attach(model, optimizer, scaler=scaler)
    train(model, optimizer, scaler=scaler)
    return finish(model, relaxed)


def with_adam_and_tools() -> str:
    """Adam has other settings in each version of torch. The profiler and checkpoints use much of torch."""
    model = Distance()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    relaxed = relaxc.compile("four_bits", model=model).attach(model, optimizer)
    with tempfile.TemporaryDirectory() as folder:
        with torch.profiler.profile():
            train(model, optimizer)
        dcp.save({"relaxc": relaxed.state_dict()}, checkpoint_id=f"{folder}/saved", no_dist=True)
    return finish(model, relaxed)


def with_shards(replicas: int) -> str:
    mesh = init_device_mesh("cpu", (replicas, 2 // replicas), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(Distance(), mesh=mesh["shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
    relaxed = relaxc.compile("four_bits").attach(model, optimizer, group=mesh["replicate"])
    train(model, optimizer)
    return finish(model, relaxed)


def with_a_membership(port: int) -> None:
    """One rank joins the other. Rank 1 fails after some steps, and rank 0 goes on alone."""
    _store = serve(port) if RANK == 0 else None
    model, optimizer = start()
    membership = relaxc.membership(f"127.0.0.1:{port}", timeout=TIMEOUT)
    relaxed = relaxc.compile("four_bits", model=model).attach(model, optimizer, membership=membership)
    for workers in (2, 1):
        while membership.workers != workers:
            train(model, optimizer, 1)
            time.sleep(0.05)
        train(model, optimizer)
        if RANK == 1:
            os._exit(0)
    digest(model)
    relaxed.detach()


def main() -> None:
    faulthandler.dump_traceback_later(TIMEOUT.total_seconds(), exit=True)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    results = {"DDP": with_ddp()} | {family: with_spec(spec) for family, spec in FAMILIES.items()}
    results["wrapper"] = with_the_wrapper()
    results["GradScaler"] = with_spec(FAMILIES["local steps"], torch.amp.GradScaler("cpu"))
    results["sample"] = with_spec("allreduce", sample=(torch.zeros(40, 50),))
    results["two replicas"], results["two shards"] = with_shards(2), with_shards(1)
    # The bits of these depend on timing, or on torch's own arithmetic. They only have to converge.
    with_spec("swarm")
    with_spec("relax gradients { compress = lowrank(2) }")
    with_adam_and_tools()
    dist.barrier()
    dist.destroy_process_group()
    print(json.dumps(results), flush=True)
    with_a_membership(int(sys.argv[1]))


if __name__ == "__main__":
    main()
