"""A DDP script that resumes from its own checkpoint. In a run of three hosts, the host of rank 0 fails in step 33."""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist

CHECKPOINT = Path("checkpoint.pt")

dist.init_process_group("gloo")
rank, workers = dist.get_rank(), dist.get_world_size()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
first_step = 0
if CHECKPOINT.exists():
    weights, state, first_step = torch.load(CHECKPOINT)
    model.module.load_state_dict(weights)
    optimizer.load_state_dict(state)
elif workers < 3:
    signal.pause()  # torchrun restarts the workers when the third host has come


def report(step):
    with torch.no_grad():
        loss = (model(torch.eye(32)) - torch.eye(32)).square().mean()
    print(f"step {step} with {workers} workers: loss {loss.item()!r}", flush=True)


torch.manual_seed(first_step + rank)
report(first_step)
for step in range(first_step + 1, 61):
    x = torch.randn(64, 32)
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 30 == 0:
        report(step)
    if step == 30 and rank == 0:
        torch.save([model.module.state_dict(), optimizer.state_dict(), step], "new.pt")
        Path("new.pt").replace(CHECKPOINT)
    if (step, rank, workers) == (33, 0, 3):
        os.killpg(os.getpgid(os.getppid()), signal.SIGKILL)  # torchrun and `relaxc run`
        os.kill(os.getpid(), signal.SIGKILL)
dist.destroy_process_group()
