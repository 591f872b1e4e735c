"""The task of the study: a small classifier of Fashion-MNIST, cheap enough for 16 workers on two cores."""

from collections.abc import Iterable, Iterator
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support import data

PIXELS, HIDDEN, CLASSES = 14 * 14, 64, 10
BATCH, HELD_OUT = 4, 4000
MOMENTUM = 0.9


@cache
def images() -> data.Data:
    """Return Fashion-MNIST at half of its resolution. The training images are sorted by their class."""

    def halved(pixels: Tensor, labels: Tensor) -> data.Batch:
        return functional.avg_pool2d(pixels, 2).flatten(1), labels

    full = data.images()
    return data.Data(halved(*full.training), halved(*(tensor[:HELD_OUT] for tensor in full.held_out)))


def new_model(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(PIXELS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, CLASSES))


def new_optimizer(parameters: Iterable[nn.Parameter], rate: float) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=rate, momentum=MOMENTUM, fused=True)


def batches(rank: int, workers: int, division: str, seed: int) -> Iterator[data.Batch]:
    """Yield the batches of a worker. They are the same for all algorithms, which makes comparisons less noisy."""
    pixels, labels = images().training
    part, parts = (rank, workers) if division == "divided" else (0, 1)
    generator = np.random.default_rng((seed, rank))
    while True:
        rows = torch.from_numpy(
            generator.integers(part * len(labels) // parts, (part + 1) * len(labels) // parts, BATCH)
        )
        yield pixels[rows], labels[rows]


def loss_of(model: nn.Module, batch: data.Batch) -> Tensor:
    return functional.cross_entropy(model(batch[0]), batch[1])


@torch.no_grad()
def held_out_loss(model: nn.Module, weights: Tensor) -> float:
    """Load a flat vector of weights into the model, and return its loss on the held-out images."""
    nn.utils.vector_to_parameters(weights, model.parameters())
    return loss_of(model, images().held_out).item()
