"""A loop with a sharded optimizer and its own collectives, on 2 hosts with 2 processes each:

$ torchrun --master-port 29500 --nproc-per-node 4 examples/own_collectives.py

The optimizer is sharded within each host, where links are fast. Between the hosts, `relaxc.Exchange` runs a quantized
all-reduce of the gradient shards.
"""

from itertools import islice

import torch
import torch.distributed as dist
from task import batches, classifier, parse_arguments, report, split
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import relaxc

PROCESSES_PER_HOST = 2


def main() -> None:
    arguments = parse_arguments("compress=3bit")
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size() // PROCESSES_PER_HOST, PROCESSES_PER_HOST))
    between_hosts, within_host = mesh.get_group(0), mesh.get_group(1)
    training, held_out = split()
    model = classifier()
    weights = parameters_to_vector(model.parameters()).detach()
    dist.broadcast(weights, 0)
    vector_to_parameters(weights, model.parameters())  # The parameters are now views of `weights`.
    shard = weights.chunk(PROCESSES_PER_HOST)[within_host.rank()].clone()
    shard.grad = torch.empty_like(shard)
    optimizer = torch.optim.Adam([shard], lr=0.003)

    with relaxc.Exchange(arguments.spec, shard, group=between_hosts) as exchange:
        for x, y in islice(batches(training, dist.get_rank()), arguments.steps):
            functional.cross_entropy(model(x), y).backward()
            gradients = parameters_to_vector(p.grad for p in model.parameters()) / PROCESSES_PER_HOST
            dist.reduce_scatter_tensor(shard.grad, gradients, group=within_host)
            exchange.all_reduce(shard.grad)  # in place of dist.all_reduce, and a division by the number of hosts
            optimizer.step()
            dist.all_gather_into_tensor(weights, shard, group=within_host)
            model.zero_grad()

    report(model, held_out)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
