"""A training run in which the checks that read all weights take turns, so that the cost of each can be counted."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import loops
import torch
from families import FAMILIES
from torch import nn

CHECK_EVERY = 26
STEPS = {"finite weights": (16, 12), "checksums and drift": (28, 16)}
"""By check, a step in which it runs, and a step that differs only by the lack of this check.

The spec exchanges in every 4th step. Its weights are checked in the steps 4, 16 and 28. The checksums and the drift follow
in the first exchange from each multiple of CHECK_EVERY on.
"""


class Weights(nn.ParameterList):
    """Has 1200 elements in so many tensors, in which three dtypes take turns."""

    def __init__(self, tensors: int) -> None:
        values = torch.randn(1200, generator=torch.Generator().manual_seed(0)).chunk(tensors)
        dtypes = (torch.float32, torch.bfloat16, torch.float16)
        super().__init__(nn.Parameter(value.to(dtypes[n % 3], copy=True)) for n, value in enumerate(values))

    def backward(self) -> None:
        torch.autograd.backward(list(self), [torch.ones_like(weight) for weight in self])


def costs_of_checks(
    model: Weights, counting: Callable[[], AbstractContextManager[Any]], *counters: str
) -> dict[str, list[int]]:
    """Train `model`, and return how much each check adds to the attributes `counters` of `counting()`."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=True)
    relaxed, counts = loops.plan(FAMILIES["diloco"]).attach(model, optimizer, check_every=CHECK_EVERY), {}
    for step in range(1, max(map(max, STEPS.values())) + 1):
        model.backward()
        with counting() as counts[step]:
            optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return {
        name: [getattr(counts[step], counter) - getattr(counts[without], counter) for counter in counters]
        for name, (step, without) in STEPS.items()
    }
