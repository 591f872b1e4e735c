"""Trains a model with DistributedDataParallel that registers its layers as a, b, c, and calls them as b, c, a.

Each worker prints the layers whose weights still change after layer b has run, and then a hash of its weights.
"""

import hashlib

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

WIDTH = 512  # a layer fills the first bucket


class OutOfOrder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.c = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.a(self.c(self.b(x)))


def weights() -> dict[str, bytes]:
    return {name: layer.weight.detach().numpy().tobytes() for name, layer in module.named_children()}


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
module = OutOfOrder()
model, optimizer, after_b = DistributedDataParallel(module), torch.optim.SGD(module.parameters(), 0.1), {}
for step in range(4):
    if step == 3:
        module.b.register_forward_hook(lambda *_: after_b.update(weights()))
    loss = model(torch.randn(4, WIDTH)).square().mean()
    late = [name for name, value in after_b.items() if value != weights()[name]]
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
digest = hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.state_dict().values())).hexdigest()
print(f"rank {dist.get_rank()} completed late: [{' '.join(late)}] weights: {digest}\n", end="", flush=True)
dist.destroy_process_group()
