"""Trains a small model with DDP on a GPU, and prints its first and its last loss."""

import os

import gpu
import torch
import torch.distributed as dist
from torch import nn

device = gpu.use_device(int(os.environ["RANK"]))
dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(nn.Linear(32, 32).to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
losses = []
for _ in range(10):
    inputs = torch.randn(16, 32).to(device)
    (loss := (model(inputs) - inputs).square().mean()).backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
print(f"losses {losses[0]} {losses[-1]}\n", end="", flush=True)
dist.destroy_process_group()
