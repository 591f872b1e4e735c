"""A script that trains for ever, for `relaxc run --predict`. The variable HABITS has words that change its loop."""

import atexit
import itertools
import os
import signal
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

HABITS = os.environ.get("HABITS", "").split()

Path(f"{os.getpid()}.pid").touch()
atexit.register(Path("saved").touch)
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda *_: Path("saved").touch())
if "RANK" in os.environ:
    dist.init_process_group("gloo")


class Model(nn.Module):
    """It has 10,000 trained parameters."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(50, 100)
        self.frozen = nn.Linear(100, 100).requires_grad_(False)
        self.head = nn.Linear(100, 50, bias=False)

    def forward(self, tokens):
        x = self.frozen(self.embed(tokens))
        return (checkpoint(self.head, x, use_reentrant=True) if "checkpoint" in HABITS else self.head(x)).mean()


def make_model():
    model = Model().to(os.environ.get("DEVICE", "cpu"))
    if "fsdp" in HABITS:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model.head)
        fully_shard(model)
    elif dist.is_initialized():
        model = nn.parallel.DistributedDataParallel(model)
    return torch.compile(model, backend="aot_eager") if "compile" in HABITS else model


models = [make_model() for _ in range(2 if "two_models" in HABITS else 1)]
parameters = [parameter for model in models for parameter in model.parameters()]
groups = [parameters[:1], parameters[1:]] if "two_optimizers" in HABITS else [parameters]
optimizers = [torch.optim.SGD(group, lr=0.01) for group in groups]
passes = 3 if "accumulate" in HABITS else 1
for step in range(3) if "short" in HABITS else itertools.count():
    print(f"step {step}")
    for model, number in itertools.product(models, range(passes)):
        with model.no_sync() if "no_sync" in HABITS and number < passes - 1 else nullcontext():
            model(torch.randint(50, (8,), device=parameters[0].device)).backward()
    for optimizer in [] if "never_steps" in HABITS else optimizers:
        optimizer.step()
        optimizer.zero_grad()
