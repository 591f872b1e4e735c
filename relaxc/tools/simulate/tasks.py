"""Loads the task of a simulation, which is a model with its data, and runs the task's optimizer for all workers."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeVar

import numpy as np
import torch
from torch import nn

from relaxc.base.user_code import describe, import_object
from relaxc.compiler.numerics.functions import Array
from relaxc.compiler.reference.vectorized import Rows
from relaxc.errors import ModelError, UsageError
from relaxc.model.training_objects import SECOND_MOMENT, setting_of, state_key
from relaxc.plan.parameters import Parameter

MakeOptimizer = Callable[[Mapping[str, nn.Parameter]], torch.optim.Optimizer]
"""Makes the optimizer of one worker from its parameters by name."""

ELEMENTWISE = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
"""Optimizers that update each element independently. One instance steps all workers, with a row for each worker."""
LEARNING_RATE = 0.006
WARM_UP = 0.1
"""The fraction of the run in which the default schedule raises the learning rate."""
FINAL_FACTOR = 0.05
"""The last factor of the learning rate in the default schedule."""

SHIPPED = {"text": "relaxc.tools.simulate.text:Text", "quadratic": "relaxc.tools.simulate.quadratic:Quadratic"}
DTYPES = {"float64": "f64", "float32": "f32", "float16": "f16"}
CLIP = 1.0
"""The largest norm of the gradients, if the task has no `clip`."""

Named = Mapping[str, Array]
T = TypeVar("T")


def adamw(parameters: Mapping[str, nn.Parameter]) -> torch.optim.Optimizer:
    """Make the default optimizer: AdamW as it is commonly used for language models, with decay of matrices only."""
    groups = [
        {"params": [p for p in parameters.values() if p.ndim >= 2], "weight_decay": 0.1},
        {"params": [p for p in parameters.values() if p.ndim < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=LEARNING_RATE, betas=(0.9, 0.95))


def warm_up_and_cosine(iteration: int, iterations: int) -> float:
    """Return the default factor of the learning rate in an iteration, which counts from 0."""
    warm_up = max(1, round(WARM_UP * iterations))
    if iteration < warm_up:
        return (iteration + 1) / warm_up
    cosine = (1 + math.cos(math.pi * (iteration - warm_up) / (iterations - warm_up))) / 2
    return FINAL_FACTOR + (1 - FINAL_FACTOR) * cosine


class TorchOptimizer:
    """The optimizers of all workers. The interpreters step them for one parameter at a time.

    Args:
        make: Makes the optimizer of a worker.
        parameters: The parameters of the model.
        rate: A learning rate that replaces the rates of all parameter groups, or None.

    Attributes:
        factor: The factor of the learning rate in the current iteration. The training loop sets it.

    Raises:
        ModelError: RX0452 if the optimizer that `make` returns lacks a parameter.
    """

    def __init__(self, make: MakeOptimizer, parameters: Sequence[Parameter], rate: float | None = None) -> None:
        self.factor = 1.0
        self._make = partial(_Instance, make, parameters, rate)
        self._shared = self._make()
        """Supplies the settings. If the optimizer is in `ELEMENTWISE`, `step_rows` uses it for all workers."""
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
        return self._shared.optimizer, self._shared.groups[parameter.index]

    def number(self, worker: int, parameter: Parameter, name: str) -> float:
        if name == "lr":
            return self.factor * self._shared.rates[parameter.index]
        if (value := setting_of(*self.group_of(parameter), name)) is None:
            raise self._missing(name)
        return value

    def state(self, worker: int, parameter: Parameter, name: str) -> Array:
        instance = self._of_worker.get(worker, self._shared)
        states = instance.optimizer.state.get(instance.tensors[parameter.index])
        name = state_key(states or {}, name)
        # torch's optimizers make their states in the first step, and some of them have no second moment.
        if states is None or name == SECOND_MOMENT:
            return np.zeros(parameter.elements)
        if not isinstance(states.get(name), torch.Tensor):
            raise self._missing(name)
        rows = states[name].reshape(-1, parameter.elements)
        return np.array(rows[worker if instance is self._shared else 0].numpy())

    def _missing(self, name: str) -> ModelError:
        return ModelError(
            "RX0450",
            f"the task's optimizer, {type(self._shared.optimizer).__name__}, has no `optimizer.{name}`",
            "give the task a method optimizer(parameters) that returns the optimizer which the spec is written for",
        )


class _Instance:
    """One optimizer of torch. Its parameters hold values only during a step."""

    def __init__(self, make: MakeOptimizer, parameters: Sequence[Parameter], rate: float | None) -> None:
        self.tensors = [nn.Parameter(torch.zeros(p.shape)) for p in parameters]
        self.optimizer = make({p.name: tensor for p, tensor in zip(parameters, self.tensors, strict=True)})
        groups = getattr(self.optimizer, "param_groups", [])
        group_of = {id(tensor): group for group in groups for tensor in group["params"]}
        for parameter, tensor in zip(parameters, self.tensors, strict=True):
            if id(tensor) not in group_of:
                raise ModelError(
                    "RX0452",
                    f"the task has no optimizer for {parameter.name}",
                    "return a torch.optim.Optimizer of all parameters.values()",
                )
        self.groups = [group_of[id(tensor)] for tensor in self.tensors]
        self.rates = [float(group["lr"]) if rate is None else rate for group in self.groups]

    def step(self, parameter: Parameter, weight: Array, grad: Array, factor: float) -> Array:
        """Update `weight` in place and return it. The optimizer skips the other parameters, which have no `.grad`."""
        tensor = self.tensors[parameter.index]
        shape = (*weight.shape[:-1], *parameter.shape)
        tensor.data = torch.from_numpy(weight).view(shape)
        tensor.grad = torch.from_numpy(grad).view(shape)
        self.groups[parameter.index]["lr"] = factor * self.rates[parameter.index]
        self.optimizer.step()
        tensor.grad = None
        return weight


class Task(Protocol):
    """A model with its data, made by calling `make(workers, seed)`. Weights and gradients are dicts of numpy arrays.

    These members are optional:

    - `optimizer(parameters)` returns a torch optimizer for a dictionary of parameters by name (default: AdamW).
    - `schedule(iteration, iterations)` returns the factor of the learning rate (default: warm-up and cosine decay).
    - `clip` is the largest norm of a worker's gradients, or None for no clipping (default: 1).
    - `roles` has the roles of weights by their names, for selectors: `{"table": ("embedding",)}` (default: none).
    - `computation` is the seconds of an iteration without exchange.
    - `gradients(iteration, weights)` is `gradient` for all workers at once. Its arrays have a first dimension for the
      workers, which makes simulations with a thousand workers fast.
    """

    def weights(self) -> Named:
        """The initial weights, which all workers share."""

    def gradient(self, worker: int, iteration: int, weights: Named) -> Named:
        """The gradient of a worker's loss on its batch of this iteration."""

    def loss(self, weights: Named) -> float:
        """The loss to report, for the average of all workers' weights."""


@dataclass(frozen=True)
class LoadedTask:
    """A task with its parameters. Mistakes in the user's code become ModelErrors."""

    task: Task
    name: str
    parameters: tuple[Parameter, ...]
    initial: tuple[Array, ...]

    @property
    def max_norm(self) -> float | None:
        """The norm to which gradients are clipped, or None."""
        clip = getattr(self.task, "clip", CLIP)
        if clip is not None and not (isinstance(clip, int | float) and clip > 0):
            raise ModelError("RX0452", f"clip of {self.name} is {clip!r}", "use a number above 0, or None")
        return clip

    def optimizer(self, rate: float | None) -> TorchOptimizer:
        """Make the optimizers of all workers. `rate` replaces the task's learning rate, unless it is None."""
        make = getattr(self.task, "optimizer", adamw)
        return TorchOptimizer(lambda named: self._call("optimizer", lambda: make(named)), self.parameters, rate)

    def rate_factor(self, iteration: int, iterations: int) -> float:
        """Return the factor of the learning rate in `iteration`, for a run whose length is `iterations`."""
        schedule = getattr(self.task, "schedule", warm_up_and_cosine)
        return self._number("schedule", lambda: schedule(iteration, iterations))

    def loss(self, weights: Sequence[Array]) -> float:
        return self._number("loss", lambda: self.task.loss(self._named(weights)))

    def _number(self, method: str, call: Callable[[], Any]) -> float:
        value = self._call(method, call)
        try:
            return float(value)
        except (TypeError, ValueError):
            raise ModelError(
                "RX0452", f"{method} of {self.name} gave a {type(value).__name__}, not a number", "return a float"
            ) from None

    def gradient(self, worker: int, iteration: int, weights: Sequence[Array]) -> list[Array]:
        gradient = self._call("gradient", lambda: self.task.gradient(worker, iteration, self._named(weights)))
        return [self._flat(gradient, p, ()) for p in self.parameters]

    def gradients(self, iteration: int, weights: Sequence[Array]) -> list[Array]:
        """The gradients of all workers. `weights` and the result have a row for each worker."""
        workers = len(weights[0])
        if (gradients := getattr(self.task, "gradients", None)) is None:
            each = [self.gradient(w, iteration, [rows[w] for rows in weights]) for w in range(workers)]
            return [np.stack(rows) for rows in zip(*each, strict=True)]
        named = {p.name: rows.reshape(workers, *p.shape) for p, rows in zip(self.parameters, weights, strict=True)}
        result = self._call("gradients", lambda: gradients(iteration, named))
        return [self._flat(result, p, (workers,)) for p in self.parameters]

    def _named(self, weights: Sequence[Array]) -> dict[str, Array]:
        return {p.name: w.reshape(p.shape) for p, w in zip(self.parameters, weights, strict=True)}

    def _flat(self, arrays: Any, parameter: Parameter, leading_shape: tuple[int, ...]) -> Array:
        array = np.asarray(arrays[parameter.name]) if isinstance(arrays, Mapping) and parameter.name in arrays else None
        if array is None or array.shape != (*leading_shape, *parameter.shape):
            has = "none" if array is None else f"one of shape {array.shape}"
            raise ModelError(
                "RX0452",
                f"{self.name} has no gradient of {parameter.name}, but {has}",
                f"return a dictionary with an array of shape {(*leading_shape, *parameter.shape)} for it",
            )
        return array.reshape(*leading_shape, parameter.elements)

    def _call(self, method: str, call: Callable[[], T]) -> T:
        return call_user_code(f"{method} of {self.name}", call)


def load_task(option: str, workers: int, seed: int) -> LoadedTask:
    """Make the task that `option` names: `text`, `quadratic`, or a callable `package.module:name`.

    Raises UsageError for another form, and ModelError (RX0451, RX0452) if the user's code fails or gives no task.
    """
    module, colon, name = SHIPPED.get(option, option).partition(":")
    if not colon or not module or not name:
        raise UsageError(f"--task takes package.module:task, or one of {', '.join(SHIPPED)}, but got {option!r}")
    task: Task = call_user_code(option, lambda: _make(module, name, workers, seed))
    missing = [part for part in ("weights", "gradient", "loss") if not callable(getattr(task, part, None))]
    if missing:
        raise ModelError(
            "RX0451",
            f"{option} gives a {type(task).__name__} without {missing[0]}()",
            "a task has weights(), gradient(worker, iteration, weights) and loss(weights)",
        )
    named: Any = call_user_code(f"weights of {option}", task.weights)
    if not isinstance(named, Mapping) or not named:
        raise ModelError("RX0452", f"{option} has no weights", "return a dictionary of numpy arrays by name")
    arrays = {str(key): np.asarray(value) for key, value in named.items()}
    roles = getattr(task, "roles", {})
    parameters = tuple(
        replace(_parameter(n, key, array, option), roles=tuple(roles.get(key, ())))
        for n, (key, array) in enumerate(arrays.items())
    )
    return LoadedTask(task, option, parameters, tuple(array.ravel() for array in arrays.values()))


def _parameter(index: int, name: str, array: Array, option: str) -> Parameter:
    if array.dtype.name not in DTYPES:
        raise ModelError("RX0452", f"{name} of {option} is of {array.dtype.name}", f"use {' or '.join(DTYPES)}")
    return Parameter(index, name, array.shape, DTYPES[array.dtype.name])


def _make(module: str, name: str, workers: int, seed: int) -> Any:
    task = import_object(f"{module}:{name}")
    return task(workers, seed) if callable(task) else task


def call_user_code(what: str, call: Callable[[], T]) -> T:
    """Call the user's code. If it fails, raises ModelError (RX0451), which names the failing line."""
    try:
        return call()
    except (ModelError, UsageError):
        raise
    except MemoryError as error:
        raise ModelError("RX0451", f"{what} failed: {describe(error)}", "simulate fewer workers") from error
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0451",
            f"{what} failed: {describe(error)}",
            "a task is made by a callable of (workers, seed), and has weights(), gradient(worker, iteration, weights) "
            "and loss(weights)",
        ) from error
