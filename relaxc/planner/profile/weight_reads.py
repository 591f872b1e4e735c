"""When a forward first reads each weight, and the names of a model's parameters and modules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, TypeVar

import torch
from torch import nn
from torch.utils import _pytree as pytree

from relaxc.protocol.parameters import plain_name

Live = Mapping[str, nn.Parameter]
"""The parameters that require a gradient, by name in registration order. Tied parameters have their first name."""


def live_parameters(model: nn.Module) -> Live:
    return {plain_name(name): tensor for name, tensor in model.named_parameters() if tensor.requires_grad}


def names_by_id(live: Live) -> dict[int, str]:
    return {id(tensor): name for name, tensor in live.items()}


def module_name(name: str) -> str:
    """The name without the wrappers of torch.compile and activation checkpointing."""
    return plain_name(f"{name}.").removesuffix(".")


def compiled_modules(model: nn.Module) -> tuple[str, ...]:
    """The modules that torch.compile was applied to; "" stands for the model itself."""
    return tuple(dict.fromkeys(module_name(name) for name, module in model.named_modules() if _is_compiled(module)))


def _is_compiled(module: nn.Module) -> bool:
    in_place = module.__dict__.get("_compiled_call_impl") is not None
    return in_place or type(module).__name__ == "OptimizedModule"  # compared by name: its module is slow to import


def _enclosing(name: str) -> Iterator[str]:
    """The modules around a parameter, from the innermost to the model itself."""
    parts = name.split(".")
    for length in range(len(parts) - 1, -1, -1):
        yield ".".join(parts[:length])


def only_device(tensors: Iterable[torch.Tensor]) -> torch.device | None:
    """The device that all tensors are on; None where there are several devices or no tensors."""
    devices = {tensor.device for tensor in tensors}
    return devices.pop() if len(devices) == 1 else None


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FirstRead:
    """The first read of a weight: `at` in seconds after forward begins, by `module` ("" is the model itself)."""

    at: float
    module: str


@dataclass(frozen=True, slots=True)
class Reads:
    """The first read of each weight in one forward, or the medians of several forwards.

    `total` is the length of the forward; `entered` is when each module was first called. Both are in seconds.
    """

    total: float
    first: Mapping[str, FirstRead]
    entered: Mapping[str, float]

    def of_parameters(self, names: Iterable[str]) -> Reads:
        """Keep the reads of these parameters.

        A parameter whose read was not recorded, because a script or a custom kernel reads it, counts as read when the
        innermost module around it was first called.
        """
        return replace(self, first={name: self.first.get(name) or self._read_by_module(name) for name in names})

    def _read_by_module(self, name: str) -> FirstRead:
        module = next((m for m in _enclosing(name) if m in self.entered), "")
        return FirstRead(self.entered.get(module, 0.0), module)

    def scaled_to(self, total: float) -> Reads:
        """Scale all times to a forward of `total` seconds."""
        scale = total / self.total if self.total > 0 else 1.0
        return replace(self, total=total, first={n: FirstRead(r.at * scale, r.module) for n, r in self.first.items()})


def median_reads(runs: Sequence[Reads]) -> Reads:
    first = {n: FirstRead(median(r.at for r in reads), reads[0].module) for n, reads in _by_name(r.first for r in runs)}
    entered = {name: median(times) for name, times in _by_name(run.entered for run in runs)}
    return Reads(median(run.total for run in runs), first, entered)


def _by_name(runs: Iterable[Mapping[str, T]]) -> Iterator[tuple[str, list[T]]]:
    values: dict[str, list[T]] = {}
    for run in runs:
        for name, value in run.items():
            values.setdefault(name, []).append(value)
    yield from values.items()


SHAPE_ONLY = frozenset({"new_empty", "new_zeros", "new_ones", "new_full", "empty_like", "zeros_like", "ones_like"})
"""Functions that use only the shape and dtype of their argument."""
_TO_PYTHON = frozenset({"item", "tolist", "numpy", "__bool__", "__float__", "__int__", "__index__"})
"""Functions that read a tensor and return something else than a tensor."""


def is_read(function: str, result: Any) -> bool:
    """Whether a call of this function with this result has read the tensors in its arguments."""
    if function in SHAPE_ONLY:
        return False
    return function in _TO_PYTHON or any(isinstance(leaf, torch.Tensor) for leaf in pytree.tree_leaves(result))
