"""Models with the parameters of real ones. Their layers compute nothing, and only log their share of a step's time."""

import math
from typing import Any

import gpu
import torch
from torch import nn

from benchmarks.gpu.shapes import MODELS, Weight
from relaxc.plan.manifest import ModelTrace, WeightUse

FORWARD_FRACTION = 1 / 3
DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}


class Layer(torch.autograd.Function):
    """Takes `share` of a step's computation, whose total is one second in the log. Its gradient is uninitialized."""

    @staticmethod
    def forward(context: Any, values: torch.Tensor, weight: torch.Tensor | None, share: float) -> torch.Tensor:
        context.weight, context.share = weight, share
        gpu.compute(FORWARD_FRACTION * share)
        return values.detach()

    @staticmethod
    def backward(context: Any, values: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        gradient = None if context.weight is None else torch.empty_like(context.weight)
        gpu.compute((1 - FORWARD_FRACTION) * context.share)
        return values, gradient, None


class Block(nn.Module):
    def __init__(self, weights: list[Weight], dtype: torch.dtype, total_work: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.empty(each.shape, dtype=dtype, device="cuda") for each in weights)
        self.shares = [each.work / total_work for each in weights]

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        for weight, share in zip(self.weights, self.shares, strict=True):
            values = Layer.apply(values, weight, share)
        return values


class Model(nn.Module):
    def __init__(self, name: str) -> None:
        super().__init__()
        blocks, dtype = MODELS[name]
        self._weights = [weight for block in blocks for weight in block]
        tied_work = sum(math.prod(weight.shape) for weight in self._weights if "tied" in weight.roles)
        total_work = tied_work + sum(weight.work for weight in self._weights)
        self._share_of_tied_head = tied_work / total_work
        self.blocks = nn.Sequential(*(Block(block, DTYPES[dtype], total_work) for block in blocks))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return Layer.apply(self.blocks(values), None, self._share_of_tied_head)

    def trace(self) -> ModelTrace:
        """Return the order and the roles that relaxc would read from the real model's graph."""
        names = [name for name, _ in self.named_parameters()]
        uses = {name: WeightUse(1 - place / len(names), place / len(names)) for place, name in enumerate(names)}
        return ModelTrace(uses, roles={name: weight.roles for name, weight in zip(names, self._weights, strict=True)})
