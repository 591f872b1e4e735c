"""Three small tasks, and their training loop on one real worker."""

import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.support import data, models

EVALUATION_BATCHES = 8


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """Return AdamW as for language models, with weight decay on the matrices only."""
    matrices = {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.1}
    vectors = {"params": [p for p in model.parameters() if p.ndim < 2], "weight_decay": 0.0}
    return torch.optim.AdamW([matrices, vectors], betas=(0.9, 0.95), fused=True)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), momentum=0.9, weight_decay=5e-4, foreach=True)


def schedule(step: int, steps: int) -> float:
    """Return the factor of the learning rate: a warm-up of 10 % of the steps, and then a cosine down to 5 %."""
    warm_up = steps // 10
    progress = min(1.0, max(0, step - warm_up) / (steps - warm_up))
    return min((step + 1) / warm_up, 0.05 + 0.475 * (1 + math.cos(math.pi * progress)))


@dataclass(frozen=True)
class Task:
    """A training problem. `rate` is the highest learning rate, and `batch` the samples of one worker in a step."""

    model: Callable[[], nn.Module]
    data: Callable[[], data.Data]
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    rate: float
    batch: int
    clips: bool


TASKS = {
    "gpt": Task(models.GPT, data.text, adamw, rate=0.008, batch=4, clips=True),
    "gpt2": Task(models.GPT2, data.text, adamw, rate=0.006, batch=4, clips=True),
    "cnn": Task(models.ConvNet, data.images, sgd, rate=0.05, batch=16, clips=False),
}


class Trainer:
    """The model, the optimizer and the batches of one worker."""

    def __init__(self, task: Task, steps: int) -> None:
        torch.manual_seed(0)
        self.model = task.model()
        self.optimizer = task.optimizer(self.model)
        self._task, self._steps, self._data = task, steps, task.data()

    def train(self, module: nn.Module) -> None:
        """Make all steps. `module` is the model or its wrapper."""
        for step in range(self._steps):
            for group in self.optimizer.param_groups:
                group["lr"] = self._task.rate * schedule(step, self._steps)
            module(*self._batch(step)).backward()
            if self._task.clips:
                nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
            self.optimizer.step()
            self.optimizer.zero_grad()

    def _batch(self, step: int) -> list[torch.Tensor]:
        """Return this worker's batch. It is the same for all specs, which makes comparisons less noisy."""
        generator = torch.Generator().manual_seed(dist.get_rank() * 100_000 + step)
        rows = torch.randint(len(self._data.training[0]), (self._task.batch,), generator=generator)
        return [tensor[rows] for tensor in self._data.training]

    @torch.no_grad()
    def held_out_loss(self) -> float | None:
        """Return the loss of the current weights, or None if training has diverged.

        All workers must call it, and each takes a part of the samples.
        """
        rank, workers = dist.get_rank(), dist.get_world_size()
        parts = [tensor[rank::workers].chunk(EVALUATION_BATCHES) for tensor in self._data.held_out]
        self.model.eval()
        total = sum(self.model(inputs, targets) * len(inputs) for inputs, targets in zip(*parts, strict=True))
        self.model.train()
        dist.all_reduce(total)
        loss = total.item() / len(self._data.held_out[0])
        return round(loss, 4) if math.isfinite(loss) else None
