"""A DDP script in the manner of nanoGPT: it accumulates by the flag, and rank 0 alone evaluates and saves."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

LETTERS, WIDTH, LENGTH, MICRO_BATCHES = 16, 32, 8, 4


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(LETTERS, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, dropout=0.0, batch_first=True)
        self.head = nn.Linear(WIDTH, LETTERS, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(LENGTH), persistent=False)

    def forward(self, text):
        logits = self.head(self.block(self.embedding(text[:, :-1]), self.mask))
        return functional.cross_entropy(logits.transpose(1, 2), text[:, 1:])


def batch():
    return (torch.randint(LETTERS, (4, 1)) + torch.arange(LENGTH + 1)) % LETTERS


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = GPT()
scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-4)
model = DistributedDataParallel(model)

for step in range(7):
    if step % 3 == 0 and dist.get_rank() == 0:
        with torch.no_grad():
            print(f"loss {model(batch()).item():.6f}", flush=True)
        torch.save(model.module.state_dict(), "model.pt")
    for micro_batch in range(MICRO_BATCHES):
        model.require_backward_grad_sync = micro_batch == MICRO_BATCHES - 1
        scaler.scale(model(batch()) / MICRO_BATCHES).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()

if dist.get_rank() == 0 and hasattr(model, "relaxed"):
    print(f"exchanges {model.relaxed.stats()['iterations']}", flush=True)
dist.barrier()  # With an asynchronous spec, rank 0 could otherwise close the store while the other rank trains.
dist.destroy_process_group()
