"""A DDP script for two hosts with two processes each. It accumulates gradients, and rank 0 evaluates and saves.

Afterwards the first process of each host repeats the training as a worker of its own, without a trace and with the
batches of its whole host. Each rank saves the results of both trainings.
"""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

STEPS, MICRO_BATCHES, WIDTH = 12, 2, 520


class Model(nn.Module):
    """Registers its layers out of order. Each of the two large layers fills a bucket."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.head, self.second = nn.Linear(WIDTH, 4), nn.Linear(WIDTH, WIDTH)
        self.stem, self.first = nn.Linear(4, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return nn.functional.mse_loss(self.head(self.second(self.first(self.stem(x).tanh()).tanh()).tanh()), x)


def batch(ranks, number):
    return torch.cat([torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * r + number)) for r in ranks])


def train(model, optimizer, ranks, report):
    for step in range(STEPS):
        for micro_batch in range(MICRO_BATCHES):
            if "NO_SYNC" in os.environ:
                model.require_backward_grad_sync = micro_batch == MICRO_BATCHES - 1
            (model(batch(ranks, MICRO_BATCHES * step + micro_batch)) / MICRO_BATCHES).backward()
        optimizer.step()
        optimizer.zero_grad()
        if report and step % 5 == 1:
            model.eval()
            with torch.no_grad():
                print(f"loss {model(batch([4], 0)).item():.6f}", flush=True)
            model.train()
            torch.save(model.module.state_dict(), "model.pt")


def change_of(model):
    return (parameters_to_vector(model.parameters()) - parameters_to_vector(Model().parameters())).detach()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)


rank = int(os.environ["RANK"])
os.environ["RELAXC_HOST"] = "aabb"[rank]
torch.set_num_threads(1)
dist.init_process_group("gloo")
model = DistributedDataParallel(Model())
train(model, sgd(model), [rank], report=rank == 0)
results = {"change": change_of(model), "weights": [value.clone() for value in model.module.state_dict().values()]}
relaxed = model.relaxed
model.relaxed.detach()
results |= relaxed.stats()

leaders = dist.new_group([0, 2])
if rank in (0, 2) and results["workers"] == 2:
    import relaxc

    alone = Model()
    optimizer = sgd(alone)
    relaxed = relaxc.load(os.environ["RELAXC_SPEC"]).attach(alone, optimizer, group=leaders)
    train(alone, optimizer, [rank, rank + 1], report=False)
    results["alone"] = change_of(alone)
    relaxed.detach()
    results["bytes_alone"] = relaxed.stats()["bytes_sent"]
torch.save(results, f"rank{rank}.pt")
dist.barrier()
dist.destroy_process_group()
