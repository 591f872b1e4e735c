"""The models of the study. Each takes inputs and targets, and returns its mean loss."""

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.support.models import VOCABULARY


class Transformer(nn.Module):
    """Four encoder layers between an embedding and an output layer, as in BERT."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.layers = nn.Sequential(*(nn.TransformerEncoderLayer(width, 2, 4 * width, 0.0) for _ in range(4)))
        self.head = nn.Linear(width, VOCABULARY)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        hidden = self.layers(self.embedding(tokens.T)).transpose(0, 1)
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), targets.flatten())


class VGG(nn.Module):
    """Six convolutions, which have most of the computation, and three linear layers, which have most of the weights.

    The images have 3 x 16 x 16 values.
    """

    def __init__(self) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for inputs, outputs in ((3, 16), (16, 32), (32, 64)):
            layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU()]
            layers += [nn.Conv2d(outputs, outputs, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
        layers += [nn.Flatten(), nn.Linear(256, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)]
        self.layers = nn.Sequential(*layers)

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        return functional.cross_entropy(self.layers(images), labels)


class LSTM(nn.Module):
    """A recurrent language model."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.lstm = nn.LSTM(width, width, layers, batch_first=True)
        self.head = nn.Linear(width, VOCABULARY)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        hidden, _ = self.lstm(self.embedding(tokens))
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), targets.flatten())


def timed_model(name: str) -> tuple[nn.Module, tuple[Tensor, Tensor]]:
    """Return a model of about 2 MB, and a batch for it."""
    torch.manual_seed(0)
    if name == "CNN":
        return VGG(), (torch.randn(1, 3, 16, 16), torch.zeros(1, dtype=torch.long))
    tokens = torch.randint(VOCABULARY, (1, 2))
    return Transformer(96) if name == "transformer" else LSTM(136, 3), (tokens, tokens)
