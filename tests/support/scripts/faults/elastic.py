"""A worker under torchrun. The first attempt dies during an exchange, or waits forever if told to."""

import atexit
import gc
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from loops import CODED
from torch import nn
from worker_processes import NEVER, plan_of

atexit.unregister(gc.freeze)  # see sitecustomize.py: this worker must free its objects at exit
torch.set_num_threads(1)
what, folder = sys.argv[1], Path(sys.argv[2])
attempt, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
# Each attempt has its own store prefix. Otherwise Gloo may read the previous attempt's addresses.
shared = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False)
store = dist.PrefixStore(f"attempt{attempt}", shared)
dist.init_process_group("gloo", store=store, rank=rank, world_size=int(os.environ["WORLD_SIZE"]))
torch.manual_seed(rank)
model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(4)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
relaxed = plan_of(CODED).attach(model, optimizer, timeout=NEVER)
(folder / f"attached.{attempt}.{rank}").write_text(str(os.getpid()))
for number in range(8):
    if number == 4 and what == "wait":
        (folder / f"waiting.{rank}").touch()
        time.sleep(NEVER * rank)  # rank 0 goes on, and waits in the exchange
    if number == 4 and rank == 1 and attempt == 0:
        model[1].weight.register_hook(lambda _grad: os.kill(os.getpid(), signal.SIGKILL))
    optimizer.zero_grad()
    (model(torch.full((4, 50), 0.1 * (rank + 1))) ** 2).mean().backward()
    optimizer.step()
total = sum(float(p.detach().double().sum()) for p in model.parameters())
(folder / f"done.{attempt}.{rank}").write_text(json.dumps({"iterations": relaxed.stats()["iterations"], "sum": total}))
relaxed.detach()
dist.destroy_process_group()
