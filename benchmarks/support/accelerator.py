"""Replaces the computation of a model by sleep, as if an accelerator did it, so that all workers fit on two cores.

Horovod's environment also imports this module, so it must work with Python 3.9 and torch 2.1, and without relaxc.
"""

import time
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

FORWARD_FRACTION = 1 / 3
QUEUE_SECONDS = 0.002
"""The CPU may be this far behind without stalling the accelerator. So a sleep that ends late doesn't add time."""
Layers = Sequence[tuple[Sequence[Sequence[int]], float]]


class Accelerator:
    """An accelerator that needs `seconds` for a forward and a backward pass."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self._busy_until = seconds, 0.0

    def compute(self, fraction: float) -> None:
        """Sleep for a fraction of the step. Short sleeps are joined, since each one costs processor time."""
        now = time.monotonic()
        self._busy_until = max(self._busy_until, now - QUEUE_SECONDS) + fraction * self.seconds
        if self._busy_until - now > QUEUE_SECONDS / 2:
            time.sleep(self._busy_until - now)


class Layer(nn.Module):
    """Parameters that are read together. `fraction` is the part of each pass that they take.

    The gradients are fixed random numbers.
    """

    def __init__(self, shapes: Iterable[Sequence[int]], fraction: float, accelerator: Accelerator) -> None:
        super().__init__()
        for number, shape in enumerate(shapes):
            self.register_parameter(f"weight{number or ''}", nn.Parameter(torch.randn(shape)))
        self.gradients = [torch.randn_like(weight) for weight in self.parameters()]
        self.fraction, self.accelerator = fraction, accelerator

    def forward(self, loss: Tensor) -> Tensor:
        return _Passes.apply(self, loss, *self._parameters.values())


class Embedding(Layer):
    """A layer whose matrix has the role `embedding`, since its class has this name."""


class Conv1D(Layer):
    """A layer whose matrix has the role `transposed`, as in GPT-2."""


class _Passes(torch.autograd.Function):
    """The forward and the backward pass of a layer."""

    @staticmethod
    def forward(ctx: Any, layer: Layer, loss: Tensor, *_weights: Tensor) -> Tensor:
        ctx.layer = layer
        layer.accelerator.compute(layer.fraction * FORWARD_FRACTION)
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, of_loss: Tensor) -> tuple[Any, ...]:
        layer = ctx.layer
        layer.accelerator.compute(layer.fraction * (1 - FORWARD_FRACTION))
        return None, of_loss, *(gradient.detach() for gradient in layer.gradients)


class Accelerated(nn.Module):
    """A chain of layers.

    Args:
        layers: For each layer, the shapes of its parameters and its number of multiplications. An embedding has 0.
        seconds: The time of a forward and a backward pass.
    """

    def __init__(self, layers: Layers, seconds: float) -> None:
        super().__init__()
        accelerator, total = Accelerator(seconds), sum(work for _, work in layers)
        self.layers = nn.ModuleList(
            _class_of(shapes, work)(shapes, work / total, accelerator) for shapes, work in layers
        )

    def forward(self, loss: Tensor) -> Tensor:
        for layer in self.layers:
            loss = layer(loss)
        return loss


def _class_of(shapes: Sequence[Sequence[int]], work: float) -> type[Layer]:
    if not work:
        return Embedding
    return Conv1D if len(shapes[0]) == 2 else Layer
