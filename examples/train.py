"""Trains with a compiled plan. Only the line with `relaxc` differs from a DDP script.

$ relaxc compile examples/gradients.relax -o build/gradients
$ torchrun --master-port 29500 --nproc-per-node 2 examples/train.py
"""

from itertools import islice

import torch
import torch.distributed as dist
from task import batches, classifier, report, split
from torch.nn import functional

from relaxc import DistributedDataParallel

dist.init_process_group("gloo")
training, held_out = split()
model = DistributedDataParallel(classifier(), spec="build/gradients")
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

for x, y in islice(batches(training, dist.get_rank()), 200):
    functional.cross_entropy(model(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()

report(model.module, held_out)
dist.destroy_process_group()
