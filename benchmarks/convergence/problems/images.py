"""Small models of images. Their data is Fashion-MNIST at half its size, with 14 x 14 pixels."""

from dataclasses import dataclass
from functools import cache
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems.problem import WORKERS, Batch, Problem, drawn_rows
from benchmarks.support import data

SIDE, CLASSES = 14, 10
PIXELS = SIDE * SIDE


@cache
def small_images() -> data.Data:
    """Return images with their labels. The training images are sorted by their class."""
    full = data.images()
    return data.Data(*((functional.avg_pool2d(pixels, 2), labels) for pixels, labels in (full.training, full.held_out)))


def perceptron(*widths: int) -> nn.Sequential:
    """Return linear layers of these widths, with ReLU between them."""
    layers: list[nn.Module] = [nn.Linear(widths[0], widths[1])]
    for inputs, outputs in pairwise(widths[1:]):
        layers += [nn.ReLU(), nn.Linear(inputs, outputs)]
    return nn.Sequential(*layers)


@dataclass(frozen=True)
class Images(Problem):
    """A problem whose batches have `size` images with their labels."""

    size: int

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(small_images().training, self.size)

    def held_out(self) -> Batch:
        return tuple(tensor[:4096] for tensor in small_images().held_out)


class _Classifier(nn.Sequential):
    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        return functional.cross_entropy(super().forward(images), labels)


class _Residual(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(x)


@dataclass(frozen=True)
class ResidualNetwork(Images):
    """A convolutional classifier with a residual block and batch normalization."""

    def model(self) -> nn.Module:
        def layer(inputs: int, outputs: int, stride: int) -> list[nn.Module]:
            return [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]

        block = _Residual(*layer(32, 32, 1), *layer(32, 32, 1))
        return _Classifier(*layer(1, 16, 2), *layer(16, 32, 2), block, nn.Flatten(), nn.Linear(32 * 4 * 4, CLASSES))


@dataclass(frozen=True)
class ClassesBySite(Images):
    """A classifier. A worker draws the fraction `own` of each batch from its own quarter of the classes.

    The hashes of the saved runs include the name of this class.
    """

    own: float = 0.75

    def model(self) -> nn.Module:
        return _Classifier(nn.Flatten(), perceptron(PIXELS, 128, 96, CLASSES))

    def batch(self, worker: int, model: nn.Module) -> Batch:
        training, count = small_images().training, round(self.own * self.size)
        of_worker = tuple(tensor.chunk(WORKERS)[worker] for tensor in training)
        parts = drawn_rows(of_worker, count), drawn_rows(training, self.size - count)
        return tuple(map(torch.cat, zip(*parts, strict=True)))


@dataclass(frozen=True)
class MaskedImages(Images):
    """A transformer in BERT's layout restores the masked half of an image's 14 rows."""

    def model(self) -> nn.Module:
        return _MaskedModel()


class _MaskedModel(nn.Module):
    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.rows, self.head = nn.Linear(SIDE, width), nn.Linear(width, SIDE)
        self.position_embeddings = nn.Embedding(SIDE, width)
        layers = (nn.TransformerEncoderLayer(width, 2, 2 * width, 0.0, "gelu", batch_first=True) for _ in range(2))
        self.encoder = nn.Sequential(*layers)

    def forward(self, images: Tensor, _labels: Tensor) -> Tensor:
        rows = images.squeeze(1)
        is_masked = torch.rand(len(rows), SIDE).argsort(1).unsqueeze(2) < SIDE // 2
        hidden = self.rows(rows).masked_fill(is_masked, 0.0) + self.position_embeddings.weight
        return (self.head(self.encoder(hidden)) - rows).masked_select(is_masked).square().mean()


@dataclass(frozen=True)
class Contrastive(Images):
    """Two towers match the upper half of an image with its lower half. The rest of the batch are the negatives."""

    def model(self) -> nn.Module:
        return _Towers(self.size)


class _Towers(nn.Module):
    def __init__(self, candidates: int) -> None:
        super().__init__()
        self.towers = nn.ModuleList(perceptron(PIXELS // 2, 96, 96, 32) for _ in range(2))
        self.candidates = candidates

    def forward(self, images: Tensor, _labels: Tensor) -> Tensor:
        halves = images.view(-1, self.candidates, 2, PIXELS // 2).unbind(2)
        upper, lower = (functional.normalize(tower(x), dim=2) for tower, x in zip(self.towers, halves, strict=True))
        scores = 10 * upper @ lower.mT
        return -scores.log_softmax(2).diagonal(dim1=1, dim2=2).mean()


@dataclass(frozen=True)
class Flow(Images):
    """Flow matching (Lipman et al. 2023) on images of 7 x 7 pixels, with a residual perceptron."""

    def model(self) -> nn.Module:
        return _Velocity()


class _Velocity(nn.Module):
    def __init__(self, pixels: int = PIXELS // 4, width: int = 96, frequencies: int = 8) -> None:
        super().__init__()
        self.frequencies = torch.pi * torch.arange(1, frequencies + 1)
        blocks = (_Residual(nn.LayerNorm(width, elementwise_affine=False), perceptron(*[width] * 3)) for _ in range(2))
        self.layers = nn.Sequential(nn.Linear(pixels + frequencies, width), *blocks, nn.Linear(width, pixels))

    def forward(self, images: Tensor, _labels: Tensor) -> Tensor:
        target = functional.avg_pool2d(images, 2).flatten(1)
        noise, time = torch.randn_like(target), torch.rand(len(target), 1)
        inputs = torch.cat([torch.lerp(noise, target, time), torch.cos(time * self.frequencies)], 1)
        return functional.mse_loss(self.layers(inputs), target - noise)
