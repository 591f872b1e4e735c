"""Trains until the file `compiles` exists. It then makes 10 more steps, creates the file `go`, and trains until a switch.

until_files.py FOLDER
"""

import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist

folder = Path(sys.argv[1])
del os.environ["RELAXC_RUN_LOG_LEVEL"]  # The lines then go to the handler below.
logging.basicConfig(level=logging.INFO, filename=folder / "log")
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def step() -> None:
    model(torch.randn(8, 256)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def train_until(condition: Callable[[], bool]) -> None:
    holds = torch.zeros(1)
    while not holds:
        step()
        dist.broadcast(holds.fill_(condition()), 0)


train_until((folder / "compiles").exists)
for _ in range(10):
    step()
(folder / "go").touch()
train_until(lambda: "the run keeps" in (folder / "log").read_text())
print("reached the loss")
dist.destroy_process_group()
