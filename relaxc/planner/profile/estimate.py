"""Estimated profiles, for models that can't be measured.

`CostClock` estimates the time of each operation from its arithmetic and the bytes that it moves; it also works on the
meta device. `profile_without_sample` needs no forward at all: it estimates from the sizes of the weights.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from relaxc.planner.profile.profile import ParameterTimes, Profile
from relaxc.planner.profile.sample import name_of
from relaxc.planner.profile.symbolic_trace import first_readers
from relaxc.planner.profile.weight_reads import Live


@dataclass(frozen=True, slots=True)
class Rates:
    """Floating point operations, and bytes read or written, that a device does each second.

    The defaults are not measured. They have the proportion of a processor, ten operations a byte, so the shares of an
    iteration are meaningful, but not the seconds.
    """

    operations: float = 1e11
    bytes: float = 1e10


class CostClock(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A clock that each operation advances by the time of its arithmetic or of its bytes, whichever is longer.

    Views and allocations take no time.
    """

    def __init__(self, rates: Rates) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._rates, self._now = rates, 0.0

    def mark(self) -> float:
        return self._now

    def between(self, start: float, end: float) -> float:
        return end - start

    def running(self) -> AbstractContextManager[Any]:
        return self

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        result = func(*args, **kwargs)
        if not func.is_view and not func.__name__.startswith(("empty", "new_empty")):
            operations, moved = _flops(func, args, kwargs, result), _bytes((args, kwargs, result))
            self._now += max(operations / self._rates.operations, moved / self._rates.bytes)
        return result


def _flops(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any], result: Any) -> float:
    count: Callable[..., Any] | None = flop_registry.get(func._overloadpacket)  # noqa: SLF001 - the registry's key
    return float(count(*args, **kwargs, out_val=result)) if count is not None else 0.0


def _bytes(values: Any) -> int:
    """Count each tensor once, and elements that `expand` repeats once."""
    tensors = {id(t): t for t in pytree.tree_leaves(values) if isinstance(t, torch.Tensor)}
    return sum(_stored_elements(t) * t.element_size() for t in tensors.values())


def _stored_elements(tensor: torch.Tensor) -> int:
    if not tensor.numel():
        return 0
    return torch.Size([n for n, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]).numel()


def profile_without_sample(model: nn.Module, live: Live, rates: Rates) -> Profile:
    """Estimate the profile of a forward with one row of input.

    A weight takes two operations per element and is read once; backward takes twice as long as forward, and the step
    moves three times the bytes of the weights. Raises ModelError (RX0421) where torch.fx can't follow the model.
    """
    readers = first_readers(model, live)
    needed, forward = {}, 0.0
    for name in readers:
        needed[name] = forward
        forward += _forward_seconds(live[name], rates)
    ready = {name: 2 * (forward - start) for name, start in needed.items()}
    parameters = tuple(
        ParameterTimes(
            name, tuple(tensor.shape), name_of(tensor.dtype), ready.get(name), needed.get(name), readers.get(name, "")
        )
        for name, tensor in live.items()
    )
    step = sum(3 * live[name].numel() * live[name].element_size() / rates.bytes for name in readers)
    return Profile(forward, 2 * forward, step, parameters, estimated=True, device="meta")


def _forward_seconds(weight: nn.Parameter, rates: Rates) -> float:
    return max(2 * weight.numel() / rates.operations, weight.numel() * weight.element_size() / rates.bytes)
