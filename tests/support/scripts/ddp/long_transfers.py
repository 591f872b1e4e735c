"""Starts from different weights, trains, and averages the weights. The log reports long waits and transfers early."""

import torch
import torch.distributed as dist

from relaxc.comm import failure_detector, progress

failure_detector.LONG_WAIT, progress.FIRST_LINE = 6.0, 2.0


def train() -> None:
    torch.manual_seed(dist.get_rank())
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1000, 750, bias=False))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(3):
        model(torch.randn(1000)).square().sum().backward()
        optimizer.step()
    with model.relaxed.consensus():
        dist.barrier()


dist.init_process_group("gloo")
train()
