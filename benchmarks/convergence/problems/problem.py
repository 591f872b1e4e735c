"""What the training loops need to know about a model and its data."""

from abc import ABC, abstractmethod

import torch
from torch import Tensor, nn

WORKERS = 4
HELD_OUT_SEED = 1
Batch = tuple[Tensor, ...]


class Problem(ABC):
    """A model with its data. A subclass is a frozen dataclass, whose fields go into the hash of a result.

    All methods draw from torch's default generator, which the training loop seeds for each worker and step.
    """

    @abstractmethod
    def model(self) -> nn.Module:
        """Return a new model, which takes a batch and returns its mean loss."""

    @abstractmethod
    def batch(self, worker: int, model: nn.Module) -> Batch:
        """Draw the batch of a worker. `model` has the weights that a script sees between two steps."""

    @abstractmethod
    def held_out(self) -> Batch:
        """Return the samples on which the trained model is evaluated."""

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        """Evaluate a trained model, with the same random numbers in each run."""
        torch.manual_seed(HELD_OUT_SEED)
        return float(model.eval()(*self.held_out()))


def drawn_rows(samples: Batch, count: int) -> Batch:
    """Draw `count` samples with replacement. Each tensor has one row for each sample."""
    rows = torch.randint(len(samples[0]), (count,))
    return tuple(tensor[rows] for tensor in samples)
