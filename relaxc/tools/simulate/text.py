"""The task `text`: a small transformer predicts the next character of Python's standard library."""

import sysconfig
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn

from relaxc.tools.simulate.optimizer import warm_up_and_cosine
from relaxc.tools.simulate.task import SimulationTask
from relaxc.tools.simulate.transformer import CharTransformer, Size

SIZE = Size(context=32, width=48, layers=2)
LEARNING_RATE = 0.006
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


def text(workers: int) -> SimulationTask:
    """Return a task that trains as language models commonly do: with AdamW, warm-up, cosine decay and clipping.

    All workers draw their batches from the same text. The evaluation loss is the cross-entropy on held-out files, in
    nats per character.
    """
    train, held_out = _texts()

    def batches(rank: int) -> Iterator[Batch]:
        while True:
            yield sequences_at(train, torch.randint(len(train) - SIZE.context - 1, (BATCH,)), SIZE.context)

    return SimulationTask(
        model=CharTransformer(SIZE),
        batches=batches,
        loss=_cross_entropy,
        evaluate=lambda model: _cross_entropy(model, held_out_batch(held_out, SIZE.context, HELD_OUT)),
        optimizer=_adamw,
        schedule=warm_up_and_cosine,
        max_grad_norm=1.0,
    )


def _cross_entropy(model: nn.Module, batch: Batch) -> Tensor:
    inputs, targets = batch
    return nn.functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


def _adamw(model: nn.Module) -> torch.optim.Optimizer:
    groups = [
        {"params": [p for p in model.parameters() if p.ndim >= 2], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.ndim < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=LEARNING_RATE, betas=(0.9, 0.95))
