"""Elastic training with FSDP2: the other replicas continue when a rank fails.

Start the rendezvous store once, and each replica with its own torchrun. If a rank fails, torchrun restarts its replica,
which rejoins. The run waits while it has fewer replicas than MIN_REPLICAS, whose default is 1:

$ relaxc store --port 29400 & store=$!
$ export STORE=127.0.0.1:29400 MIN_REPLICAS=2
$ torchrun --master-port 29411 --nproc-per-node 2 --max-restarts 3 examples/fsdp2_membership.py &
$ torchrun --master-port 29412 --nproc-per-node 2 --max-restarts 3 examples/fsdp2_membership.py
$ wait $!
$ kill $store
"""

import os

import torch
import torch.distributed as dist
from task import classifier, parse_arguments, report, split
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.utils.data import DataLoader

import relaxc


def main() -> None:
    arguments = parse_arguments()
    replicas = int(os.environ.get("MIN_REPLICAS", "1"))
    membership = relaxc.membership(os.environ["STORE"], min_workers=replicas, sharded=True)  # no init_process_group
    training, held_out = split()

    model = fully_shard(classifier(), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    relaxed = relaxc.compile(arguments.spec).attach(model, optimizer, membership=membership)
    print(f"process {os.getpid()} is shard {dist.get_rank()}, from iteration {relaxed.iterations}", flush=True)

    for x, y in DataLoader(training, batch_sampler=relaxc.ElasticBatchSampler(training, 128, membership)):
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if relaxed.iterations >= arguments.steps:
            break

    with relaxed.consensus():
        report(model, held_out)
    relaxed.detach()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
