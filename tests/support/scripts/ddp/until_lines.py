"""Trains a regression with DDP until rank 0 has logged each of the given texts in turn, and then to its loss.

until_lines.py TEXT...

The variable MASK_BYTES gives the model a buffer of this size.
"""

import logging
import os
import sys
import time

import torch
import torch.distributed as dist

SIZE, TARGET = 256, 0.05

awaited = sys.argv[1:]


class Lines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(record.getMessage(), flush=True)
        if awaited and awaited[0] in record.getMessage():
            awaited.pop(0)


del os.environ["RELAXC_RUN_LOG_LEVEL"]  # The lines then go to the handler below.
logging.basicConfig(level=logging.INFO, handlers=[Lines()])
dist.init_process_group("gloo")
torch.manual_seed(0)
teacher = torch.randn(SIZE, SIZE) / SIZE**0.5
module = torch.nn.Linear(SIZE, SIZE)
if "MASK_BYTES" in os.environ:
    module.register_buffer("mask", torch.ones(int(os.environ["MASK_BYTES"]), dtype=torch.bool))
model = torch.nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001)
torch.manual_seed(1 + dist.get_rank())


def loss_of_a_batch() -> torch.Tensor:
    inputs = torch.randn(64, SIZE)
    return (model(inputs) - inputs @ teacher).square().mean()


goes_on = torch.ones(1)
while goes_on:
    for _ in range(10):
        time.sleep(0.03)
        loss_of_a_batch().backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        loss = float(loss_of_a_batch())
    goes_on.fill_(bool(awaited) or not loss < TARGET)
    dist.broadcast(goes_on, 0)
print(f"reached the loss {loss:.3f}")
dist.destroy_process_group()
