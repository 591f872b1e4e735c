"""Everyday problems in which a codec's error costs steps: weighted samples, a minor loss, and targets without noise."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems.generated import HELD_OUT_SAMPLES, fixed_normal
from benchmarks.convergence.problems.images import CLASSES, PIXELS, Images, perceptron
from benchmarks.convergence.problems.problem import Batch, Problem

CUSTOMERS, PRODUCTS, RANK = 512, 128, 16
SETTINGS, RESPONSES = 24, 48


@dataclass(frozen=True)
class WeightedRatings(Problem):
    """Factorizes a matrix of ratings. The loss weights each customer by revenue, which spans a factor of `spread`.

    So the rows of the customers' embedding have gradients of very different sizes. The held-out loss has no weights.
    """

    size: int
    spread: float = 1000.0

    def model(self) -> nn.Module:
        return _Factors(self.spread ** fixed_normal(CUSTOMERS).argsort().div(CUSTOMERS))

    def batch(self, worker: int, model: nn.Module) -> Batch:
        customers, products, ratings = _ratings(self.size)
        return customers, products, ratings + 0.3 * torch.randn(self.size)

    def held_out(self) -> Batch:
        return _ratings(HELD_OUT_SAMPLES)


def _ratings(count: int) -> Batch:
    customers, products = torch.randint(CUSTOMERS, (count,)), torch.randint(PRODUCTS, (count,))
    tastes, traits = fixed_normal(CUSTOMERS, RANK)[customers], fixed_normal(PRODUCTS, RANK)[products]
    return customers, products, (tastes * traits).sum(1) / RANK**0.5


class _Factors(nn.Module):
    def __init__(self, revenues: Tensor) -> None:
        super().__init__()
        self.shares = revenues / revenues.mean()
        self.customers, self.products = nn.Embedding(CUSTOMERS, RANK), nn.Embedding(PRODUCTS, RANK)
        for table in self.customers, self.products:
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, customers: Tensor, products: Tensor, ratings: Tensor) -> Tensor:
        errors = ((self.customers(customers) * self.products(products)).sum(1) - ratings).square()
        return (self.shares[customers] * errors).mean() if self.training else errors.mean()


@dataclass(frozen=True)
class MinorLoss(Images):
    """An autoencoder whose output layer also classifies the image. The held-out loss is that of the classes.

    In training, it is added with the factor `weight` to the squared errors, which are summed over all pixels.
    """

    weight: float = 0.3

    def model(self) -> nn.Module:
        return _ClassifyingAutoencoder(self.weight)


class _ClassifyingAutoencoder(nn.Module):
    def __init__(self, weight: float) -> None:
        super().__init__()
        self.layers, self.minor_weight = perceptron(PIXELS, 128, 64, PIXELS + CLASSES), weight

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        pixels, logits = self.layers(images.flatten(1)).split([PIXELS, CLASSES], dim=1)
        of_pixels = (pixels - images.flatten(1)).square().sum(1).mean()
        of_classes = functional.cross_entropy(logits, labels)
        return of_pixels + self.minor_weight * of_classes if self.training else of_classes


@dataclass(frozen=True)
class Surrogate(Problem):
    """A perceptron learns the responses of a simulator. They are smooth, have equal sizes, and have no noise."""

    size: int

    def model(self) -> nn.Module:
        return _Regressor(perceptron(SETTINGS, 128, 128, RESPONSES))

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return _simulations(self.size)

    def held_out(self) -> Batch:
        return _simulations(4096)


def _simulations(count: int) -> Batch:
    settings = torch.randn(count, SETTINGS)
    return settings, (settings @ fixed_normal(SETTINGS, RESPONSES) / SETTINGS**0.5).sin()


class _Regressor(nn.Sequential):
    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return functional.mse_loss(super().forward(inputs), targets)
