"""The task of all examples: a small classifier for the handwritten digits that come with scikit-learn."""

import argparse
from collections.abc import Iterator

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset


def parse_arguments(spec: str = "four_bits") -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--spec", default=spec, help="a .relax file, or the name of a spec in the library")
    parser.add_argument("--steps", type=int, default=400)
    return parser.parse_args()


def split() -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the validation set: images f32[n, 64] from 0 to 1, and labels i64[n]."""
    data = load_digits()
    images, labels = torch.tensor(data.data / 16, dtype=torch.float32), torch.tensor(data.target)
    held_out = torch.arange(len(labels)) % 5 == 0
    return TensorDataset(images[~held_out], labels[~held_out]), TensorDataset(images[held_out], labels[held_out])


def batches(data: TensorDataset, rank: int, size: int = 32) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield random batches indefinitely, with a different seed on each rank."""
    generator = torch.Generator().manual_seed(rank)
    while True:
        images, labels = data[torch.randint(len(data), (size,), generator=generator)]
        yield images, labels


def classifier() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 96), nn.BatchNorm1d(96), nn.ReLU(), nn.Linear(96, 10))


def accuracy(model: nn.Module, data: TensorDataset) -> float:
    model.eval()
    with torch.no_grad():
        images, labels = data[:]
        fraction = (model(images).argmax(1) == labels).float().mean()
    model.train()
    return float(fraction)


def report(model: nn.Module, data: TensorDataset) -> None:
    """Evaluate on every worker, and print the result of rank 0."""
    result = accuracy(model, data)
    if dist.get_rank() == 0:
        print(f"held-out accuracy {result:.3f}")
