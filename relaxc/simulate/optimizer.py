"""Runs an optimizer of torch for simulated workers, with a schedule of the learning rate."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from relaxc.compiler.numerics.functions import Array
from relaxc.errors import ModelError
from relaxc.protocol.parameters import Parameter
from relaxc.reference.vectorized_exchange import Rows

MakeOptimizer = Callable[[Mapping[str, nn.Parameter]], torch.optim.Optimizer]
"""Makes the optimizer of one worker from its parameters by name."""

ELEMENTWISE = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
"""Optimizers that treat each element alone. One instance steps all workers, as the rows of one tensor."""
RATE = 0.006
WARM_UP, FINAL_FACTOR = 0.1, 0.05
"""The default schedule: the share of the run in which the learning rate rises, and the last factor of the rate."""


def adamw(parameters: Mapping[str, nn.Parameter]) -> torch.optim.Optimizer:
    """Make the default optimizer: AdamW as it is commonly used for language models, with decay of matrices only."""
    groups = [
        {"params": [p for p in parameters.values() if p.ndim >= 2], "weight_decay": 0.1},
        {"params": [p for p in parameters.values() if p.ndim < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=RATE, betas=(0.9, 0.95))


def warm_up_and_cosine(iteration: int, iterations: int) -> float:
    """Return the default factor of the learning rate in an iteration, which counts from 0."""
    warm_up = max(1, round(WARM_UP * iterations))
    if iteration < warm_up:
        return (iteration + 1) / warm_up
    cosine = (1 + math.cos(math.pi * (iteration - warm_up) / (iterations - warm_up))) / 2
    return FINAL_FACTOR + (1 - FINAL_FACTOR) * cosine


class TorchOptimizer:
    """The optimizers of all workers, as the interpreters call them: for one parameter at a time.

    Args:
        make: Makes the optimizer of a worker.
        parameters: The parameters of the model.
        rate: A learning rate that replaces the rates of all parameter groups, or None.

    Attributes:
        factor: The factor of the learning rate in the current iteration. The training loop sets it.

    Raises:
        ModelError: RX0452 if `make` returns no optimizer of all parameters.
    """

    def __init__(self, make: MakeOptimizer, parameters: Sequence[Parameter], rate: float | None = None) -> None:
        self.factor = 1.0
        self._make = partial(_Instance, make, parameters, rate)
        self._shared = self._make()
        """The instance whose settings are read. If it steps all workers together, it also has their states."""
        self._of_worker: dict[int, _Instance] = {}

    def step(self, worker: int, parameter: Parameter, weight: Array, grad: Array) -> Array:
        if worker not in self._of_worker:
            self._of_worker[worker] = self._make()
        return self._of_worker[worker].step(parameter, weight, grad, self.factor)

    def step_rows(self, parameter: Parameter, weights: Rows, grads: Rows) -> Rows:
        if type(self._shared.optimizer) in ELEMENTWISE:
            return self._shared.step(parameter, weights, grads, self.factor)
        return np.stack([self.step(w, parameter, *rows) for w, rows in enumerate(zip(weights, grads, strict=True))])

    def group_of(self, parameter: Parameter) -> tuple[torch.optim.Optimizer, dict[str, Any]]:
        """Return an optimizer and its parameter group that has the settings of `parameter`."""
        return self._shared.optimizer, self._shared.groups[parameter.number]

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        if name == "lr":
            return self.factor * self._shared.rates[parameter.number]
        value = self._shared.groups[parameter.number].get(name, 0 if name == "weight_decay" else None)
        if not isinstance(value, int | float | torch.Tensor):
            raise self._missing(name)
        return float(value)

    def state(self, worker: int, parameter: Parameter, name: str) -> Array:
        instance = self._of_worker.get(worker, self._shared)
        states = instance.optimizer.state.get(instance.tensors[parameter.number])
        if states is None:  # optimizers of torch make their states in the first step
            return np.zeros(parameter.elements)
        if not isinstance(states.get(name), torch.Tensor):
            raise self._missing(name)
        rows = states[name].reshape(-1, parameter.elements)
        return np.array(rows[worker if instance is self._shared else 0].numpy())

    def _missing(self, name: str) -> ModelError:
        return ModelError(
            "RX0450", f"the task's optimizer, {type(self._shared.optimizer).__name__}, has no `optimizer.{name}`",
            "give the task a method optimizer(parameters) that returns the optimizer which the spec is written for",
        )  # fmt: skip


class _Instance:
    """One optimizer of torch. Its parameters hold values only during a step."""

    def __init__(self, make: MakeOptimizer, parameters: Sequence[Parameter], rate: float | None) -> None:
        self.tensors = [nn.Parameter(torch.zeros(p.shape)) for p in parameters]
        self.optimizer = make({p.name: tensor for p, tensor in zip(parameters, self.tensors, strict=True)})
        groups = getattr(self.optimizer, "param_groups", [])
        group_of = {id(tensor): group for group in groups for tensor in group["params"]}
        for parameter, tensor in zip(parameters, self.tensors, strict=True):
            if id(tensor) not in group_of:
                raise ModelError("RX0452", f"the task has no optimizer for {parameter.name}",
                                 "return a torch.optim.Optimizer of all parameters.values()")  # fmt: skip
        self.groups = [group_of[id(tensor)] for tensor in self.tensors]
        self.rates = [float(group["lr"]) if rate is None else rate for group in self.groups]

    def step(self, parameter: Parameter, weight: Array, grad: Array, factor: float) -> Array:
        """Update `weight` in place and return it. The optimizer skips the other parameters, which have no `.grad`."""
        tensor, shape = self.tensors[parameter.number], (*weight.shape[:-1], *parameter.shape)
        tensor.data = torch.from_numpy(weight).view(shape)
        tensor.grad = torch.from_numpy(grad).view(shape)
        self.groups[parameter.number]["lr"] = factor * self.rates[parameter.number]
        self.optimizer.step()
        tensor.grad = None
        return weight
