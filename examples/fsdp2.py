"""Hybrid sharding with FSDP2: 2 replicas with 2 shards each.

$ torchrun --master-port 29500 --nproc-per-node 4 examples/fsdp2.py

FSDP2 all-gathers the weights and reduce-scatters the gradients within a replica, where links are fast. relaxc handles
the communication between replicas, and compresses it.
"""

import torch
import torch.distributed as dist
from task import batches, classifier, parse_arguments, report, split
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

import relaxc

SHARDS = 2


def main() -> None:
    arguments = parse_arguments()
    dist.init_process_group("gloo")
    training, held_out = split()

    mesh = init_device_mesh("cpu", (dist.get_world_size() // SHARDS, SHARDS), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(classifier(), mesh=mesh["shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    relaxed = relaxc.compile(arguments.spec).attach(model, optimizer, group=mesh["replicate"])

    source = batches(training, dist.get_rank())
    for _ in range(arguments.steps):
        x, y = next(source)
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    with relaxed.consensus():
        report(model, held_out)
    relaxed.detach()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
