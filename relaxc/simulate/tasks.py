"""Loads the task that a simulation trains: the user's own, or one of relaxc."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import numpy as np

from relaxc.compiler.numerics.functions import Array
from relaxc.errors import ModelError, UsageError
from relaxc.protocol.parameters import Parameter
from relaxc.simulate.optimizer import TorchOptimizer, adamw, warm_up_and_cosine
from relaxc.user_code import describe, import_object

SHIPPED = {"text": "relaxc.simulate.text:Text", "quadratic": "relaxc.simulate.quadratic:Quadratic"}
DTYPES = {"float64": "f64", "float32": "f32", "float16": "f16"}
COMPUTATION = 0.1
"""The seconds of an iteration without exchange, if neither the task nor the command has them."""
CLIP = 1.0
"""The largest norm of the gradients, if the task has no `clip`."""

Named = Mapping[str, Array]
T = TypeVar("T")


class Task(Protocol):
    """A model with its data, made by a callable of (workers, seed). Arrays are numpy arrays by parameter name.

    These members are optional:

    - `optimizer(parameters)` returns a torch optimizer for a dictionary of parameters by name (default: AdamW).
    - `schedule(iteration, iterations)` returns the factor of the learning rate (default: warm-up and cosine decay).
    - `clip` is the largest norm of a worker's gradients, or None for no clipping (default: 1).
    - `computation` is the seconds of an iteration without exchange.
    - `gradients(iteration, weights)` is `gradient` for all workers at once. Its arrays have a first dimension for the
      workers, which makes simulations with a thousand workers fast.
    """

    def weights(self) -> Named:
        """The first weights of all workers."""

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

    def setting(self, name: str, default: float) -> float:
        return float(getattr(self.task, name, default))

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

    def _number(self, what: str, call: Callable[[], Any]) -> float:
        value = self._call(what, call)
        try:
            return float(value)
        except (TypeError, ValueError):
            raise ModelError(
                "RX0452", f"{what} of {self.name} gave a {type(value).__name__}, not a number", "return a float"
            ) from None

    def gradient(self, worker: int, iteration: int, weights: Sequence[Array]) -> list[Array]:
        gradient = self._call("gradient", lambda: self.task.gradient(worker, iteration, self._named(weights)))
        return [self._flat(gradient, p, ()) for p in self.parameters]

    def gradients(self, iteration: int, weights: Sequence[Array]) -> list[Array]:
        """The gradients of all workers. `weights` and the result have a row for each worker."""
        workers = len(weights[0])
        gradients = getattr(self.task, "gradients", None)
        if gradients is None:
            each = [self.gradient(w, iteration, [rows[w] for rows in weights]) for w in range(workers)]
            return [np.stack(rows) for rows in zip(*each, strict=True)]
        named = {p.name: rows.reshape(workers, *p.shape) for p, rows in zip(self.parameters, weights, strict=True)}
        result = self._call("gradients", lambda: gradients(iteration, named))
        return [self._flat(result, p, (workers,)) for p in self.parameters]

    def _named(self, weights: Sequence[Array]) -> dict[str, Array]:
        return {p.name: w.reshape(p.shape) for p, w in zip(self.parameters, weights, strict=True)}

    def _flat(self, arrays: Any, parameter: Parameter, front: tuple[int, ...]) -> Array:
        array = np.asarray(arrays[parameter.name]) if isinstance(arrays, Mapping) and parameter.name in arrays else None
        if array is None or array.shape != (*front, *parameter.shape):
            has = "none" if array is None else f"one of shape {array.shape}"
            raise ModelError(
                "RX0452", f"{self.name} has no gradient of {parameter.name}, but {has}",
                f"return a dictionary with an array of shape {(*front, *parameter.shape)} for it",
            )  # fmt: skip
        return array.reshape(*front, parameter.elements)

    def _call(self, what: str, call: Callable[[], T]) -> T:
        return call_user_code(f"{what} of {self.name}", call)


def load_task(option: str, workers: int, seed: int) -> LoadedTask:
    """Make the task that `option` names: `text`, `quadratic`, or a callable `package.module:name`.

    Raises UsageError for another form of `option`, and ModelError (RX0451, RX0452) if the user's code fails, with its
    line, or returns something else than a task.
    """
    module, colon, name = SHIPPED.get(option, option).partition(":")
    if not colon or not module or not name:
        raise UsageError(f"--task takes package.module:task, or one of {', '.join(SHIPPED)}, but got {option!r}")
    task: Task = call_user_code(option, lambda: _make(module, name, workers, seed))
    missing = [part for part in ("weights", "gradient", "loss") if not callable(getattr(task, part, None))]
    if missing:
        raise ModelError("RX0451", f"{option} gives a {type(task).__name__} without {missing[0]}()",
                         "a task has weights(), gradient(worker, iteration, weights) and loss(weights)")  # fmt: skip
    named: Any = call_user_code(f"weights of {option}", task.weights)
    if not isinstance(named, Mapping) or not named:
        raise ModelError("RX0452", f"{option} has no weights", "return a dictionary of numpy arrays by name")
    arrays = {str(key): np.asarray(value) for key, value in named.items()}
    parameters = tuple(_parameter(n, key, array, option) for n, (key, array) in enumerate(arrays.items()))
    return LoadedTask(task, option, parameters, tuple(array.ravel() for array in arrays.values()))


def _parameter(number: int, name: str, array: Array, option: str) -> Parameter:
    if array.dtype.name not in DTYPES:
        raise ModelError("RX0452", f"{name} of {option} is of {array.dtype.name}", f"use {' or '.join(DTYPES)}")
    return Parameter(number, name, array.shape, DTYPES[array.dtype.name])


def _make(module: str, name: str, workers: int, seed: int) -> Any:
    task = import_object(f"{module}:{name}")
    return task(workers, seed) if callable(task) else task


def call_user_code(what: str, call: Callable[[], T]) -> T:
    """Call the user's code. Raises ModelError (RX0451) with the user's line if it fails."""
    try:
        return call()
    except (ModelError, UsageError):
        raise
    except MemoryError as error:
        raise ModelError("RX0451", f"{what} failed: {describe(error)}", "simulate fewer workers") from error
    except (Exception, SystemExit) as error:
        raise ModelError(
            "RX0451", f"{what} failed: {describe(error)}",
            "a task is made by a callable of (workers, seed), and has weights(), gradient(worker, iteration, weights) "
            "and loss(weights)",
        ) from error  # fmt: skip
