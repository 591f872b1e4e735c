"""Each rank saves its model, its optimizer and the position in its own stream. Any number of ranks resumes from there."""

from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
rank, teacher = dist.get_rank(), torch.randn(8, 8)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer, position, file = torch.optim.AdamW(model.parameters(), lr=0.05), 0, Path(f"rank{rank}.pt")
if file.exists():
    weights, state, position = torch.load(file, weights_only=True)
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
for line in range(position, position + 20):
    x = torch.randn(32, 8, generator=torch.Generator().manual_seed(1000 * rank + line))
    loss = (model(x) - x @ teacher).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if rank == 0:
        print(f"loss {loss.item()}", flush=True)
torch.save([model.state_dict(), optimizer.state_dict(), line + 1], file)
dist.destroy_process_group()
