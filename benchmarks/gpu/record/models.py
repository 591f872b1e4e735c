"""Models with the parameters of real ones. Their layers compute nothing, and only log a call."""

from typing import Any

import gpu
import torch
from torch import nn

from benchmarks.gpu.shapes import MODELS, Weight
from relaxc.plan.manifest import ModelTrace, WeightUse

DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}


class Layer(torch.autograd.Function):
    """Logs a computation in each pass. Its gradient is uninitialized."""

    @staticmethod
    def forward(context: Any, values: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        context.weight = weight
        gpu.compute(0)
        return values.detach()

    @staticmethod
    def backward(context: Any, values: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        gradient = torch.empty_like(context.weight)
        gpu.compute(0)
        return values, gradient


class Block(nn.Module):
    def __init__(self, weights: list[Weight], dtype: torch.dtype) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.empty(each.shape, dtype=dtype, device="cuda") for each in weights)

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        for weight in self.weights:
            values = Layer.apply(values, weight)
        return values


class Model(nn.Module):
    def __init__(self, name: str) -> None:
        super().__init__()
        blocks, dtype = MODELS[name]
        self._weights = [weight for block in blocks for weight in block]
        self.blocks = nn.Sequential(*(Block(block, DTYPES[dtype]) for block in blocks))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return self.blocks(values)

    def trace(self) -> ModelTrace:
        """Return the order and the roles that relaxc would read from the real model's graph."""
        names = [name for name, _ in self.named_parameters()]
        uses = {name: WeightUse(1 - place / len(names), place / len(names)) for place, name in enumerate(names)}
        return ModelTrace(uses, roles={name: weight.roles for name, weight in zip(names, self._weights, strict=True)})
