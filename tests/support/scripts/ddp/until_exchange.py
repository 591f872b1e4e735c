"""Trains until each worker has learned from the data of the others. As a script, it uses only torch's DDP.

Each worker has gradients for only a part of each parameter. So the other parts near their targets only by an exchange.
"""

import torch
import torch.distributed as dist
from torch import nn

SIZE, STEPS_BETWEEN_CHECKS = 32, 10


class Model(nn.Module):
    """Has a parameter of each kind that the specs tell apart. Row i of the result reads only part i of each."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(SIZE, SIZE, _weight=0.1 * torch.randn(SIZE, SIZE))
        self.linear = nn.Linear(SIZE, SIZE, bias=False)
        self.vector = nn.Parameter(0.1 * torch.randn(SIZE))

    def forward(self, rows):
        return self.embedding(rows), self.linear(torch.eye(SIZE)[rows]), self.vector[rows]


def errors(model, rows):
    """Return the squared errors of each parameter's elements."""
    # The targets are negative, since a tie of `majority_vote` lowers a weight, and the two workers here often tie.
    targets = -1 + 0.25 * (-1.0) ** (rows // 4)
    return [(result.movedim(0, -1) - targets).square() for result in model(rows)]


def loss(model, rows):
    """With a sum, Adam's learning rate also suits the specs that make an update of SGD themselves."""
    return sum(error.sum() for error in errors(model, rows))


def make_optimizer(module):
    return torch.optim.Adam(module.parameters(), lr=0.02)


def train(model, module, optimizer, max_steps=1000):
    """Train `module`, which `model` is or wraps."""
    is_own = torch.arange(SIZE) % dist.get_world_size() == dist.get_rank()
    own, others = torch.arange(SIZE)[is_own], torch.arange(SIZE)[~is_own]
    for _ in range(max_steps // STEPS_BETWEEN_CHECKS):
        for _ in range(STEPS_BETWEEN_CHECKS):
            loss(model, own).backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            worst = torch.stack([error.mean() for error in errors(module, others)])
        assert worst.isfinite().all()
        dist.all_reduce(worst, dist.ReduceOp.MAX)
        if worst.max() < 0.5:  # The errors begin near 1.
            return
    raise AssertionError(f"after {max_steps} steps, the errors for the data of other workers are {worst}")


if __name__ == "__main__":
    dist.init_process_group("gloo")
    module = Model()
    train(nn.parallel.DistributedDataParallel(module), module, make_optimizer(module))
    print("has learned from the other workers\n", end="", flush=True)
    dist.destroy_process_group()
