"""A DDP script that trains each model of ordinary_models.py for a step, and prints its output layers."""

import torch
import torch.distributed as dist
from ordinary_models import MODELS

dist.init_process_group("gloo")
for name, (make, batch, _) in MODELS.items():
    model = torch.nn.parallel.DistributedDataParallel(make(), find_unused_parameters=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    model(**batch)["loss"].backward()
    optimizer.step()
    outputs = [p.name for p in model.relaxed._worker.checked.parameters.parameters if "output" in p.roles]
    model.relaxed.detach()
    if dist.get_rank() == 0:
        print(f"{name}: {outputs}", flush=True)
dist.destroy_process_group()
