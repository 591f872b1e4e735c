"""The training step that the benchmarks of speed share."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import relaxc

DDP, NO_EXCHANGE = "DDP", "no exchange"
"""These two names can stand in the place of a spec."""


def training_step(model: nn.Module, spec: str, inputs: torch.Tensor, **options: Any) -> Callable[[], None]:
    """Return a function that makes one step of SGD with momentum. `options` go to torch's or relaxc's wrapper."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    if spec == DDP:
        model = DistributedDataParallel(model, **options)
    elif spec != NO_EXCHANGE:
        model = relaxc.DistributedDataParallel(model, spec=spec, **options)

    def step() -> None:
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def perceptron(layers: int, width: int, seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(*(module for _ in range(layers) for module in (nn.Linear(width, width), nn.ReLU())))
