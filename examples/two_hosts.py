"""Training on two hosts. `relaxc hosts` emulates both hosts and their link, which needs root or user namespaces:

$ relaxc hosts --network "100Mbps, 1ms" -- torchrun --nproc-per-node 1 examples/two_hosts.py

On real hosts, run the torchrun command on each host, with the further options of docs/how-to/multi-host.md.

Each host compiles the spec here. You can also compile it on one host (`relaxc compile SPEC -o plan`) and copy the
folder. The workers compare their plans in `attach`.
"""

import os
import socket

import torch
import torch.distributed as dist
from task import batches, classifier, parse_arguments, report, split
from torch.nn import functional

import relaxc


def main() -> None:
    arguments = parse_arguments()
    dist.init_process_group("gloo")
    print(f"rank {dist.get_rank()} of {dist.get_world_size()} on {socket.gethostname()}")
    training, held_out = split()
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    relaxed = relaxc.compile(arguments.spec).attach(model, optimizer, timeout=float(os.environ.get("TIMEOUT", "60")))

    source = batches(training, dist.get_rank())
    for _ in range(arguments.steps):
        x, y = next(source)
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    stats = relaxed.stats()
    with relaxed.consensus():
        report(model, held_out)
    if dist.get_rank() == 0:
        print(f"{stats['bytes_sent'] / arguments.steps / 1e3:.0f} kB sent a step")
    relaxed.detach()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
