"""Models with the parameters of real ones. Their layers compute nothing, and only log their share of a step's time."""

import math
from typing import Any, NamedTuple

import gpu
import torch
from torch import nn

from relaxc.plan.manifest import ModelTrace, WeightUse
from relaxc.predict.traffic import gpt2_parameters

FORWARD_FRACTION = 1 / 3
CONVOLUTION_WORK = 1_000_000
"""ResNet's convolutions take about equally long, since the larger ones get smaller images."""


class Weight(NamedTuple):
    shape: tuple[int, ...]
    roles: tuple[str, ...] = ()

    @property
    def work(self) -> int:
        """The relative time of the weight's layer."""
        if "embedding" in self.roles or len(self.shape) < 2:
            return 0
        return CONVOLUTION_WORK if len(self.shape) == 4 else math.prod(self.shape)


Blocks = list[list[Weight]]


def llama(layers: int, width: int, keys: int, hidden: int, is_tied: bool, tokens: int = 128256) -> Blocks:
    attention = [(width,), (width, width), (keys, width), (keys, width), (width, width)]
    perceptron = [(width,), (hidden, width), (hidden, width), (width, hidden)]
    embedding = Weight((tokens, width), ("embedding", "output", "tied") if is_tied else ("embedding",))
    head = [] if is_tied else [Weight((tokens, width), ("output",))]
    return [[embedding], *[list(map(Weight, attention + perceptron))] * layers, [Weight((width,)), *head]]


def resnet50() -> Blocks:
    convolutions, inputs = [(64, 3, 7, 7)], 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            shortcut = [(4 * width, inputs, 1, 1)] if block == 0 else []
            convolutions += [(width, inputs, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1), *shortcut]
            inputs = 4 * width
    with_norms = [Weight(shape) for each in convolutions for shape in (each, each[:1], each[:1])]
    return [[*with_norms, Weight((1000, 2048), ("output",)), Weight((1000,))]]


MODELS = {
    "gpt2": ([[Weight(p.shape, p.roles) for p in gpt2_parameters()]], torch.float32),
    "resnet50": (resnet50(), torch.float32),
    "llama1b": (llama(16, 2048, 512, 8192, is_tied=True), torch.float32),
    "llama8b": (llama(32, 4096, 1024, 14336, is_tied=False), torch.bfloat16),
}


class Layer(torch.autograd.Function):
    """Takes `share` of a step's computation, whose total is one second in the log. Its gradient is uninitialized."""

    @staticmethod
    def forward(context: Any, values: torch.Tensor, weight: torch.Tensor | None, share: float) -> torch.Tensor:
        context.weight, context.share = weight, share
        gpu.compute(FORWARD_FRACTION * share)
        return values.detach()

    @staticmethod
    def backward(context: Any, values: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        gpu.note("model")
        gradient = None if context.weight is None else torch.empty_like(context.weight)
        gpu.compute((1 - FORWARD_FRACTION) * context.share)
        return values, gradient, None


class Block(nn.Module):
    def __init__(self, weights: list[Weight], dtype: torch.dtype, total_work: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.empty(each.shape, dtype=dtype, device="cuda") for each in weights)
        self.shares = [each.work / total_work for each in weights]

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        gpu.note("model")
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
        self.blocks = nn.Sequential(*(Block(block, dtype, total_work) for block in blocks))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return Layer.apply(self.blocks(values), None, self._share_of_tied_head)

    def trace(self) -> ModelTrace:
        """Return the order and the roles that relaxc would read from the real model's graph."""
        names = [name for name, _ in self.named_parameters()]
        uses = {name: WeightUse(1 - place / len(names), place / len(names)) for place, name in enumerate(names)}
        return ModelTrace(uses, roles={name: weight.roles for name, weight in zip(names, self._weights, strict=True)})
