"""The data that the benchmarks train on: a dictionary and Fashion-MNIST, both from Debian's packages."""

import gzip
import re
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.support.models import CONTEXT, VOCABULARY

DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
FASHION = Path("/usr/share/datasets/fashion-mnist")
SEQUENCES = 1 << 18
HELD_OUT_EVERY = 128
Batch = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Data:
    """Inputs and targets, one sample in each row.

    The training samples are sorted by their kind, so that consecutive parts give each worker different data.
    """

    training: Batch
    held_out: Batch


def read(path: Path, size: int = -1) -> bytes:
    """Return the first `size` bytes of a compressed file. Exit with advice if the file is missing."""
    if not path.exists():
        sys.exit(f"{path} is missing. On Debian: apt-get install dict-gcide dataset-fashion-mnist")
    with gzip.open(path) as file:
        return file.read(size)


@cache
def text() -> Data:
    """Sequences of characters, sorted by their fraction of lowercase letters: from etymologies and sources to prose."""
    entries = re.sub(rb"\[1913 Webster\]|\\[^\\\n]*\\", b"", read(DICTIONARY, 16_000_000)[100_000:])
    characters = bytearray(b" ".join(entries.split())[: SEQUENCES * (CONTEXT + 1)])
    rows = torch.frombuffer(characters, dtype=torch.uint8).view(SEQUENCES, -1).clamp(max=VOCABULARY - 1).long()
    is_held_out = torch.arange(SEQUENCES) % HELD_OUT_EVERY == 0
    training, held_out = rows[~is_held_out], rows[is_held_out]
    lowercase = ((training >= ord("a")) & (training <= ord("z"))).sum(1)
    training = training[lowercase.argsort(stable=True)]
    return Data((training[:, :-1], training[:, 1:]), (held_out[:, :-1], held_out[:, 1:]))


@cache
def images() -> Data:
    """The images of Fashion-MNIST (Xiao et al. 2017), sorted by their class."""
    pixels, labels = _labelled_images("train")
    order = labels.argsort(stable=True)
    return Data((pixels[order], labels[order]), _labelled_images("t10k"))


def _labelled_images(part: str) -> Batch:
    pixels = torch.frombuffer(bytearray(read(FASHION / f"{part}-images-idx3-ubyte.gz")[16:]), dtype=torch.uint8)
    labels = torch.frombuffer(bytearray(read(FASHION / f"{part}-labels-idx1-ubyte.gz")[8:]), dtype=torch.uint8)
    return pixels.view(-1, 1, 28, 28) / 90 - 0.8, labels.long()
