"""The model of one simulated worker. It turns the interpreter's weights into gradients, and into a loss."""

import copy
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from relaxc.base.torch_compat.tensors import base_of
from relaxc.compiler.numerics.functions import Array
from relaxc.errors import ModelError
from relaxc.tools.simulate.task import SimulationTask, seed_generators, user_code

EVALUATION_SEED = 1
"""Each evaluation draws the same random numbers."""


class Replica:
    """A copy of the task's model with its own buffers and batches. Weights and gradients are flat arrays.

    Attributes:
        batch_losses: The training loss of each iteration so far.
    """

    def __init__(self, task: SimulationTask, rank: int) -> None:
        self.batch_losses: list[float] = []
        self._task = task
        self._parameters = [nn.Parameter(p.detach()) for p in trained_parameters(task.model)]
        self._model = copy_with(task.model, self._parameters)
        if not self._model.training:  # Otherwise each submodule keeps its mode, such as a frozen BatchNorm.
            self._model.train()
        self._batches = _epochs(task, rank)

    def gradients(self, weights: Sequence[Array]) -> list[Array]:
        """Return the gradients of the next batch at `weights`. An unused parameter gets zeros."""
        self._load(weights)
        with user_code("the task's `batches`", "pass a function that takes a rank, and returns an iterable of batches"):
            batch = next(self._batches)
        with user_code("the task's `loss`", "pass a function that takes a model and a batch, and returns a scalar"):
            loss = self._task.loss(self._model, batch)
            loss.backward()  # type: ignore[no-untyped-call]
        if all(parameter.grad is None for parameter in self._parameters):
            help = "compute it with the model that `loss` gets as its first argument"
            raise ModelError("RX0452", "the task's `loss` doesn't depend on the worker's model", help)
        self.batch_losses.append(loss.item())
        gradients = [as_array(torch.zeros_like(p) if p.grad is None else p.grad) for p in self._parameters]
        self._model.zero_grad()
        return gradients

    def evaluate(self, weights: Sequence[Array]) -> float:
        """Return the task's evaluation loss at `weights`."""
        self._load(weights)
        # Evaluate a copy, so that the buffers and the mode of the trained model don't change.
        model = copy_with(self._model, self._parameters).eval()
        seed_generators(EVALUATION_SEED)
        help = "pass a function that takes a model, and returns a number"
        with user_code("the task's `evaluate`", help), torch.no_grad():
            return float(self._task.evaluate(model))

    def _load(self, weights: Sequence[Array]) -> None:
        for parameter, array in zip(self._parameters, weights, strict=True):
            parameter.data = torch.from_numpy(array).view(parameter.shape).to(parameter.dtype)


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def copy_with(model: nn.Module, trained: Iterable[nn.Parameter]) -> nn.Module:
    """Return a copy of `model` whose trained parameters are `trained`. It shares the frozen parameters."""
    replacements: dict[int, Any] = {id(parameter): parameter for parameter in model.parameters()}
    for original, parameter in zip(trained_parameters(model), trained, strict=True):
        vars(parameter).update(vars(original))  # An optimizer's groups may depend on attributes of the parameters.
        replacements[id(original)] = parameter
    with user_code("copying the task's model", "pass a model that copy.deepcopy can copy"), _CopyNonLeafTensors():
        return copy.deepcopy(model, replacements)


class _CopyNonLeafTensors(TorchFunctionMode):
    """Lets deepcopy copy non-leaf tensors, such as a stored auxiliary loss or the weight of `spectral_norm`."""

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if func is not Tensor.__deepcopy__ or args[0].is_leaf:
            return func(*args, **(kwargs or {}))
        if isinstance(base_of(args[0]), nn.Parameter):
            message = "the task's model stores a view of a parameter, which would not follow the simulated weights"
            raise ModelError("RX0452", message, "compute the view in `forward`, and don't store it")
        return args[0].detach().clone()


def as_array(tensor: Tensor) -> Array:
    """Return a tensor as the interpreter stores it: flat, and in f32 unless it is in f64."""
    return tensor.detach().to(torch.promote_types(tensor.dtype, torch.float32)).numpy().ravel()


def _epochs(task: SimulationTask, rank: int) -> Iterator[Any]:
    """Yield the batches of a worker, one epoch after the other."""
    while True:
        is_empty = True
        for batch in task.batches(rank):
            is_empty = False
            yield batch
        if is_empty:
            help = "return a new iterable in each call, with at least one batch"
            raise ModelError("RX0452", f"the task's `batches` has no batch for rank {rank}", help)
