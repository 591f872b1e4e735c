"""Pairs of optimizers that look like one optimizer to the interpreter, which steps one parameter at a time."""

from collections import Counter
from collections.abc import Callable

import torch
from torch import Tensor


class Together:
    """Optimizers that each have some of the parameters."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        self._optimizers = optimizers
        self.param_groups = [group for optimizer in optimizers for group in optimizer.param_groups]

    @property
    def state(self) -> dict[Tensor, dict[str, Tensor]]:
        return {parameter: state for optimizer in self._optimizers for parameter, state in optimizer.state.items()}

    def step(self) -> None:
        for optimizer in self._optimizers:
            optimizer.step()


class InTurns:
    """Two optimizers of the same parameters and settings, which take turns. `make` returns a new one."""

    def __init__(self, make: Callable[[], torch.optim.Optimizer]) -> None:
        self._optimizers, self._steps = (make(), make()), Counter[Tensor]()
        self.param_groups = self._optimizers[1].param_groups = self._optimizers[0].param_groups
        self.state = self._optimizers[0].state

    def step(self) -> None:
        stepped = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        self._optimizers[self._steps[stepped[0]] % 2].step()
        self._steps.update(stepped)
