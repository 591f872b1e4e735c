"""The task `text`: a small transformer predicts the next character of Python's standard library."""

from __future__ import annotations

import sysconfig
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from relaxc.compiler.numerics.functions import Array
from relaxc.model.trace.module_roles import roles_of
from relaxc.tools.simulate.transformer import CharTransformer, Size

SIZE = Size(context=32, width=48, layers=2)
BATCH = 8
"""The number of sequences in the batch of one worker."""
HELD_OUT = 128
"""The number of sequences in the held-out loss."""
VOCABULARY = "\n" + "".join(map(chr, range(32, 127)))
"""Newline and printable ASCII. Tabs become spaces, and other characters are left out."""
HELD_OUT_EVERY = 10
_CODE = {ord(c): i for i, c in enumerate(VOCABULARY)}
_TABLE = bytes(_CODE.get(b, 0) for b in range(256))
_DROP = bytes(b for b in range(256) if b not in _CODE)
Batch = tuple[Tensor, Tensor]


def encode(text: bytes) -> bytes:
    """The index of each character in VOCABULARY, as a byte."""
    return text.replace(b"\r\n", b"\n").replace(b"\t", b"    ").translate(_TABLE, _DROP)


def standard_library() -> tuple[bytes, bytes]:
    """The training text and the held-out text, encoded. No file is in both, so held-out text is new to the model."""
    # The files are sorted, so that the text depends only on the installed Python.
    paths = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"), key=lambda path: path.name)
    train = [encode(path.read_bytes()) for path in paths]
    held_out = train[::HELD_OUT_EVERY]
    del train[::HELD_OUT_EVERY]
    return b"".join(train), b"".join(held_out)


def as_tensor(text: bytes) -> Tensor:
    return torch.frombuffer(bytearray(text), dtype=torch.uint8).long()


def sequences_at(text: Tensor, starts: Tensor, context: int) -> Batch:
    """The sequences at `starts`, and for each character the next one: two tensors [len(starts), context]."""
    positions = starts[:, None] + torch.arange(context + 1)
    characters = text[positions]
    return characters[:, :-1], characters[:, 1:]


def held_out_batch(text: Tensor, context: int, sequences: int) -> Batch:
    """Sequences that are spread evenly over the held-out text."""
    return sequences_at(text, torch.linspace(0, len(text) - context - 2, sequences).long(), context)


@cache
def _texts() -> tuple[Tensor, Tensor]:
    train, held_out = standard_library()
    return as_tensor(train), as_tensor(held_out)


class Text:
    """A transformer that trains with the default optimizer, schedule and clipping.

    All workers draw their batches from the same text. `loss` is the cross-entropy on held-out files, in nats per
    character.
    """

    def __init__(self, workers: int, seed: int) -> None:
        self._seed = seed
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            self._model = CharTransformer(SIZE)
        self.roles = roles_of(self._model)
        self._train, held_out = _texts()
        self._held_out = held_out_batch(held_out, SIZE.context, HELD_OUT)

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
        logits = torch.func.functional_call(self._model, weights, (inputs,))
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
