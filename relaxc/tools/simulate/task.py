"""The task of a simulation: a model with its batches and its optimizer."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from relaxc.base.user_code import NAMED, describe, import_object
from relaxc.errors import ModelError, RelaxError, UsageError

BUILT_IN = {"text": "relaxc.tools.simulate.text:text", "quadratic": "relaxc.tools.simulate.quadratic:quadratic"}


@dataclass(frozen=True, kw_only=True)
class SimulationTask:
    """Describes a training run for `relaxc simulate --task MODULE:FUNCTION`.

    FUNCTION takes the number of workers, and returns the task. Each worker trains its own copy of the model, so
    `loss`, `evaluate` and `optimizer` must use the model that they get as an argument. The simulation seeds torch,
    NumPy and `random` before it calls FUNCTION, and before each batch. Workers thus draw different random numbers, but
    the same ones with each spec.

    Args:
        model: The model with its initial weights, on the CPU. If it is in evaluation mode, the workers put their
            copies into training mode. Otherwise each submodule keeps its mode.
        batches: Takes the rank of a worker, and returns its batches, such as a DataLoader. It is called again when
            these batches end.
        loss: Takes a model and a batch, and returns the training loss as a scalar tensor.
        evaluate: Takes a model, and returns the loss to plot. The model is in evaluation mode. It has the average of
            all workers' weights, and the buffers of rank 0.
        optimizer: Takes a model, and returns its optimizer. The simulation steps one parameter at a time, so the
            optimizer must update each parameter independently of the others.
        schedule: Takes the iteration, which counts from 0, and the number of iterations. It returns the learning
            rate multiplier. By default the rate is constant.
        max_grad_norm: The norm to which each worker clips its gradients. By default they are not clipped.

    Raises:
        ModelError: (RX0452) `model` is not a module, or `max_grad_norm` is not a positive number.

    Example:
        >>> from torch import nn
        >>> def regression(workers):
        ...     x, y = torch.randn(workers, 64, 8), torch.randn(workers, 64, 1)
        ...     return relaxc.SimulationTask(
        ...         model=nn.Linear(8, 1),
        ...         batches=lambda rank: [(x[rank], y[rank])],
        ...         loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[1]),
        ...         evaluate=lambda model: nn.functional.mse_loss(model(x), y),
        ...         optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        ...     )
        >>> task = regression(workers=4)
    """

    model: nn.Module
    batches: Callable[[int], Iterable[Any]]
    loss: Callable[[Any, Any], Tensor]
    evaluate: Callable[[Any], Tensor | float]
    optimizer: Callable[[Any], torch.optim.Optimizer]
    schedule: Callable[[int, int], float] | None = None
    max_grad_norm: float | None = None

    def __post_init__(self) -> None:
        model: object = self.model
        if not isinstance(model, nn.Module):
            raise ModelError(
                "RX0452", f"the task's `model` is an instance of `{type(model).__name__}`", "pass an nn.Module"
            )
        if self.max_grad_norm is not None and not self.max_grad_norm > 0:
            message = f"the task's `max_grad_norm` is {self.max_grad_norm!r}"
            raise ModelError("RX0452", message, "pass a number above 0, or None")


def load_task(option: str, workers: int, seed: int) -> SimulationTask:
    """Seed the generators, and make the task that `option` names: one of BUILT_IN, or a function `package.module:name`.

    Raises UsageError for another form, and ModelError (RX0451, RX0452) if the user's code fails or gives no task.
    """
    name = BUILT_IN.get(option, option)
    if not NAMED.fullmatch(name):
        raise UsageError(f"--task takes MODULE:FUNCTION, or one of {', '.join(BUILT_IN)}, but got {option!r}")
    help = "name a function that takes the number of workers, and returns a relaxc.SimulationTask"
    with user_code(option, help):
        seed_generators(seed)  # The import may build the model or the data.
        make = import_object(name)
        seed_generators(seed)
        task = make(workers)
    if not isinstance(task, SimulationTask):
        raise ModelError("RX0452", f"{option} returned an object of type {type(task).__name__}", help)
    return task


def seed_generators(seed: int) -> None:
    """Seed the global random number generators of torch, NumPy and Python."""
    torch.default_generator.manual_seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - the user's code may use this generator
    random.seed(seed)


@contextmanager
def user_code(what: str, help: str) -> Iterator[None]:
    """Turn an exception of the block into ModelError (RX0451), which names `what` and the user's line."""
    try:
        yield
    except RelaxError, UsageError:
        raise
    except MemoryError as error:
        raise ModelError("RX0451", f"{what} failed: {describe(error)}", "simulate fewer workers") from error
    except (Exception, SystemExit) as error:
        raise ModelError("RX0451", f"{what} failed: {describe(error)}", help) from error
