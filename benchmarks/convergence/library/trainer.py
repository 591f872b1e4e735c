"""The training loop of a task on one worker."""

from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.convergence.library.rows import STEPS, TASK
from benchmarks.convergence.library.tasks import OTHER_RATES, TASKS, Task, muon, schedule

EVALUATION_BATCHES = 8


@dataclass(frozen=True)
class Run:
    """The settings of a run.

    Attributes:
        spec: A name of the library, the text of a spec, or ALONE for one worker.
        network: An emulated link, or empty for loopback.
        rate: If not 0, the spec updates the weights itself, and gets plain SGD with this highest learning rate.
        rate_factor: Multiplies all learning rates.
        optimizer: "muon" in place of the task's optimizer, or empty.
        batch_factor: Multiplies the batch of a worker.
    """

    spec: str
    task: str = TASK
    steps: int = STEPS
    workers: int = 4
    network: str = ""
    seed: int = 0
    rate: float = 0.0
    rate_factor: float = 1.0
    optimizer: str = ""
    batch_factor: int = 1


class Trainer:
    """The model, the optimizer and the batches of one worker. `module` is the model or its wrapper."""

    def __init__(self, run: Run, task: Task | None = None) -> None:
        self.run, self.task = run, task or TASKS[run.task]
        torch.manual_seed(run.seed)
        self.module = self.model = self.task.model()
        self.parameters = list(self.model.parameters())
        self.optimizer, *self.further_optimizers = self._make_optimizers()
        self.data = self.task.data()

    def _make_optimizers(self) -> list[torch.optim.Optimizer]:
        if self.run.optimizer:
            return muon(self.model)
        return [torch.optim.SGD(self.parameters) if self.run.rate else self.task.optimizer(self.model)]

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        return [self.optimizer, *self.further_optimizers]

    def _highest_rate(self, optimizer: torch.optim.Optimizer) -> float:
        is_replaced = self.run.optimizer and optimizer is self.optimizers[-1]
        rate = OTHER_RATES[self.run.optimizer] if is_replaced else self.run.rate or self.task.rate
        return rate * self.run.rate_factor

    def samples(self, step: int) -> torch.Tensor:
        """The rows of this worker's batch. They are the same for all specs, which makes comparisons less noisy."""
        rank, count = dist.get_rank(), len(self.data.training[0])
        generator = torch.Generator().manual_seed((self.run.seed * 100 + rank) * 100_000 + step)
        return torch.randint(count, (self.task.batch * self.run.batch_factor,), generator=generator)

    def step(self, step: int) -> None:
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                group["lr"] = self._highest_rate(optimizer) * schedule(step, self.run.steps)
        rows = self.samples(step)
        self.module(*(tensor[rows] for tensor in self.data.training)).backward()
        if self.task.clips:
            nn.utils.clip_grad_norm_(self.parameters, 1.0, foreach=True)
        for optimizer in self.optimizers:
            optimizer.step()
            optimizer.zero_grad()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Evaluate the current weights. All workers must call it, and each takes a part of the samples."""
        rank, workers = dist.get_rank(), dist.get_world_size()
        parts = [tensor[rank::workers].chunk(EVALUATION_BATCHES) for tensor in self.data.held_out]
        self.model.eval()
        total = sum(self.model(inputs, targets) * len(inputs) for inputs, targets in zip(*parts, strict=True))
        self.model.train()
        dist.all_reduce(total)
        return total.item() / len(self.data.held_out[0])
