"""A plain DDP script that trains until the log on rank 0 has the given text, and then compares the replicas.

until_kept.py TEXT
"""

import logging
import os
import sys

import torch
import torch.distributed as dist

has_logged = torch.zeros(1)


def note(record: logging.LogRecord) -> bool:
    has_logged.add_(sys.argv[1] in record.getMessage())
    return True


del os.environ["RELAXC_RUN_LOG_LEVEL"]  # The lines then go through `logging`.
logging.basicConfig(level=logging.INFO)
logging.getLogger("relaxc").addFilter(note)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=10.0)
torch.manual_seed(dist.get_rank())
losses = []
while not has_logged or len(losses) < 3:
    inputs = torch.randn(64, 256)
    loss = (model(inputs) - inputs).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
    dist.broadcast(has_logged, 0)
sums = [torch.zeros(1) for _ in range(dist.get_world_size())]
dist.all_gather(sums, model.module.weight.detach().sum().reshape(1))
assert sums[0] == sums[1] and losses[-1] < losses[0], (sums, losses)
print("the replicas are equal, and have learned")
dist.destroy_process_group()
