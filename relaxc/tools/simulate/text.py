"""The task `text`: a small transformer predicts the next character of Python's standard library."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

import numpy as np
import torch
from torch import Tensor

from relaxc.compiler.numerics.functions import Array
from relaxc.tools.demo.events import Size
from relaxc.tools.demo.model import CharTransformer
from relaxc.tools.demo.worker import Batch, as_tensor, cross_entropy, held_out_batch, sequences_at, standard_library

SIZE = Size(context=32, width=48, layers=2)
BATCH, HELD_OUT = 8, 128
"""The numbers of sequences in the batch of one worker, and in the held-out loss."""


@cache
def _texts() -> tuple[Tensor, Tensor]:
    train, held_out = standard_library()
    return as_tensor(train), as_tensor(held_out)


class Text:
    """The model of `relaxc demo` in a smaller size. It trains with the default optimizer, schedule and clipping.

    All workers draw their batches from the same text. `loss` is the cross-entropy on held-out files, in nats per
    character.
    """

    def __init__(self, workers: int, seed: int) -> None:
        self._seed = seed
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            self._model = CharTransformer(SIZE)
        self._train, held_out = _texts()
        self._held_out = held_out_batch(held_out, SIZE.context, sequences=HELD_OUT, rank=0, workers=1)

    def weights(self) -> Mapping[str, Array]:
        return {name: parameter.detach().numpy() for name, parameter in self._model.named_parameters()}

    def gradient(self, worker: int, iteration: int, weights: Mapping[str, Array]) -> Mapping[str, Array]:
        random = np.random.default_rng((self._seed, worker, iteration))
        starts = torch.from_numpy(random.integers(len(self._train) - SIZE.context - 1, size=BATCH))
        tensors = {name: torch.tensor(array, requires_grad=True) for name, array in weights.items()}
        loss = self._loss(tensors, sequences_at(self._train, starts, SIZE.context))
        gradients = torch.autograd.grad(loss, list(tensors.values()))
        return {name: gradient.numpy() for name, gradient in zip(tensors, gradients, strict=True)}

    def loss(self, weights: Mapping[str, Array]) -> float:
        return self._loss({name: torch.tensor(array) for name, array in weights.items()}, self._held_out).item()

    def _loss(self, weights: dict[str, Tensor], batch: Batch) -> Tensor:
        inputs, targets = batch
        return cross_entropy(torch.func.functional_call(self._model, weights, (inputs,)), targets)
