"""Trains without a spec and with one, while a thread of rank 1 waits in the script's store."""

import os
import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist

import relaxc

rank = int(os.environ["RANK"])
store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), 2, rank == 0)
dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
waiting = threading.Thread(target=store.wait, args=(["stop"], timedelta(hours=1)))
if rank == 1:
    waiting.start()
    time.sleep(0.1)
for spec in (None, "allreduce"):
    model = relaxc.DistributedDataParallel(torch.nn.Linear(8, 8), spec=spec)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(4):
        model(torch.ones(8)).sum().backward()
        optimizer.step()
    model.detach()
if rank == 0:
    store.set("stop", "")
else:
    waiting.join()
    print("trained")
dist.barrier()
dist.destroy_process_group()
