"""The three tasks of the library benchmark: a model, its data and its optimizer."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import torch
from torch import nn

from benchmarks.support import data, models
from relaxc.model.parameters import read_parameters
from relaxc.model.profile import Profile, estimated_profile
from relaxc.model.trace.sample import trace_in_training_mode


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """AdamW as for language models, with weight decay on the matrices only."""
    matrices = {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.1}
    vectors = {"params": [p for p in model.parameters() if p.ndim < 2], "weight_decay": 0.0}
    return torch.optim.AdamW([matrices, vectors], betas=(0.9, 0.95), fused=True)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), momentum=0.9, weight_decay=5e-4, foreach=True)


def muon(model: nn.Module) -> list[torch.optim.Optimizer]:
    """Muon for the matrices of the GPT's blocks, and AdamW for the other parameters."""
    hidden = {name: p for name, p in model.named_parameters() if name.startswith("blocks") and p.ndim > 1}
    others = nn.ParameterList(p for name, p in model.named_parameters() if name not in hidden)
    return [adamw(others), torch.optim.Muon(hidden.values(), weight_decay=0.1)]


OTHER_RATES = {"muon": 0.02}
"""The best learning rate of DDP on `gpt` with another optimizer. The AdamW beside Muon keeps the task's rate."""


@dataclass(frozen=True)
class Task:
    """A training problem. `rate` is the highest learning rate, and `batch` the samples of one worker in a step."""

    description: str
    model: Callable[[], nn.Module]
    data: Callable[[], data.Data]
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    rate: float
    batch: int
    clips: bool

    def sample(self) -> tuple[torch.Tensor, ...]:
        """Return one batch, with which the model can be traced."""
        return tuple(tensor[: self.batch] for tensor in self.data().training)


TASKS = {
    "gpt": Task("a GPT with AdamW", models.GPT, data.text, adamw, 0.008, 4, True),
    "gpt2": Task("a model in the layout of GPT-2, with AdamW", models.GPT2, data.text, adamw, 0.006, 4, True),
    "cnn": Task("a convolutional network with SGD and momentum", models.ConvNet, data.images, sgd, 0.05, 16, False),
}


def schedule(step: int, steps: int) -> float:
    """The factor of the learning rate: a warm-up of 10 % of the steps, then a cosine down to 5 %, where it stays."""
    warm_up = steps // 10
    progress = min(1.0, max(0, step - warm_up) / (steps - warm_up))
    return min((step + 1) / warm_up, 0.05 + 0.475 * (1 + math.cos(math.pi * progress)))


@cache
def profile_of(name: str) -> Profile:
    """Trace the model of a task, as `relaxc predict` does. The time of its step doesn't change the bytes."""
    task = TASKS[name]
    model = task.model()
    trace = trace_in_training_mode(model, task.sample())
    return estimated_profile(read_parameters(model, trace=trace).parameters, 1.0, trace=trace)
