"""Makes a few steps with DDP, and ends as most scripts do. Rank 0 then saves its optimizer: short.py [FILE]"""

import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
for _ in range(6):
    loss = model(torch.randn(4, 64)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
print(f"reached the loss {loss.item():.3f}")
rank = dist.get_rank()
dist.destroy_process_group()
if rank == 0 and sys.argv[1:]:
    torch.save(optimizer.state_dict(), sys.argv[1])
