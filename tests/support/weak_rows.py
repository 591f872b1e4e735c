"""Gradients with weak rows and columns, and a model that takes them as its input, for the tests of `equilibrate`."""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from relaxc.plan.equilibration import PERIOD

SPEC = "relax gradients { compress = 4bit, equilibrate = 32 }"
WITHOUT_SCALES = "relax gradients { compress = 4bit, equilibrate = none }"
SHAPE = (131, 97)
"""This matrix has several blocks of the codec. Blocks, chunks and host slices end within a row."""
RECOVERS_AT = 8
"""Row 1 is strong from this step on, so its scale falls in step PERIOD."""
STEPS = PERIOD + 3
PRECISE = 0.6
"""The limit for `worst_error` with scales. A scaled row may still be 4 times weaker than the strong rows."""


def gradient(rank: int, step: int, shape: tuple[int, ...] = SHAPE) -> Tensor:
    """Return a gradient whose odd rows are weak, and each fourth column. Row 2 is zero.

    Each matrix of a stack is weaker than the one before it, and has its weak rows in other places. The elements have
    few bits, so that the sums within a host are exact.
    """
    matrices = shape[0] if len(shape) == 3 else 1
    draw = torch.Generator().manual_seed(1000 * rank + step)
    values = torch.randint(-15, 16, shape, generator=draw).float()
    for index, matrix in enumerate(values.view(matrices, shape[-2 if len(shape) == 3 else 0], -1)):
        matrix[:] *= 2.0 ** (-7 * index)
        matrix[(1 if step < RECOVERS_AT else 3) + index :: 2] *= 2.0**-9
        matrix[:, 3::4] *= 2.0**-7
        matrix[2:3] = 0
    return values


def mean(workers: int, step: int, shape: tuple[int, ...] = SHAPE) -> Tensor:
    return sum(gradient(rank, step, shape) for rank in range(workers)) / workers


def worst_error(found: Tensor, wanted: Tensor) -> float:
    """Return the largest relative error of a row. A row that is rounded to 0 has 1, and so has noise in a zero row."""
    errors, norms = (found - wanted).norm(dim=-1), wanted.norm(dim=-1)
    return torch.where(norms > 0, errors / norms, errors > 0).max().item()


class Weights(nn.Module):
    """Has the gradients that it is given by name. By default it has one matrix."""

    def __init__(self, **tensors: Tensor) -> None:
        super().__init__()
        for name, tensor in (tensors or {"matrix": torch.zeros(SHAPE)}).items():
            self.register_parameter(name, nn.Parameter(tensor))

    def forward(self, gradients: Mapping[str, Tensor]) -> Tensor:
        pairs = ((p, gradients[name]) for name, p in self.named_parameters() if name in gradients)
        return sum((p * given.to(p)).sum().double() for p, given in pairs)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, number: int) -> None:
    """Make a step with the default `Weights`. Its mean stays in `.grad`."""
    optimizer.zero_grad()
    model({"matrix": gradient(rank, number)}).backward()
    optimizer.step()


def of_each_kind() -> Weights:
    """Return a model with each dtype and each layout, with two parameters whose matrices have the same shape,
    and with a vector, which gets no scales."""
    model = Weights(
        matrix=torch.zeros(SHAPE),
        experts=torch.zeros(3, 40, 48),
        like_an_expert=torch.zeros(40, 48),
        channels_last=torch.zeros(24, 8, 3, 3).to(memory_format=torch.channels_last),
        conv1d=torch.zeros(6, 8, 5),
        short_rows=torch.zeros(40, 8),
        column_major=torch.zeros(20, 30).T,
        in_brain=torch.zeros(64, 70, dtype=torch.bfloat16),
        in_double=torch.zeros(20, 30, dtype=torch.float64),
        in_half=torch.zeros(8, 40, dtype=torch.float16),
        vector=torch.zeros(50),
    )
    model.table = nn.Embedding(12, 20, _weight=torch.zeros(12, 20))
    return model


def gradients_of_each_kind(rank: int, number: int) -> dict[str, Tensor]:
    """In the measured steps 0 and PERIOD, rank 0 lacks one gradient, and has others that are not finite."""
    gradients = {name: gradient(rank, number, tuple(p.shape)) for name, p in of_each_kind().named_parameters()}
    if rank == 0 and number == 0:
        del gradients["experts"]
        gradients["matrix"][5, 5] = torch.nan
    if rank == 0 and number == PERIOD:
        gradients["in_brain"][5, 5] = torch.inf
    return gradients


def means_of_each_kind(rank: int, plan: object, steps: int, device: object = "cpu", **options: object) -> list[dict]:
    """Return the gradients after each backward pass, by name."""
    model, means = of_each_kind().to(device), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed = plan.attach(model, optimizer, **options)
    for number in range(steps):
        model(gradients_of_each_kind(rank, number)).backward()
        # A single worker that doesn't use a parameter leaves its gradient None.
        found = {name: torch.zeros_like(p) if p.grad is None else p.grad for name, p in model.named_parameters()}
        means.append({name: mean.to("cpu", torch.float64, copy=True) for name, mean in found.items()})
        model.zero_grad(set_to_none=False)
        optimizer.step()
        model.zero_grad()
    relaxed.detach()
    return means
