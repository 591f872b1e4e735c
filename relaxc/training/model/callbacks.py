"""Makes hooks for the script's parameters that keep no model alive."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn


def weak_call(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `method` through a weak reference.

    The garbage collector can't see references held by C++ hooks, so a strong one would keep the model alive.
    """
    reference = weakref.WeakMethod(method)

    def call(*arguments: Any) -> Any:
        alive = reference()
        return None if alive is None else alive(*arguments)

    return call


def after_backward(callback: Callable[[], None]) -> Callable[[torch.Tensor], None]:
    """Return a hook for gradients that calls `callback` once, at the end of each backward pass."""
    queue = torch.autograd.Variable._execution_engine.queue_callback  # noqa: SLF001 - as FSDP does
    waiting = weakref.WeakSet[Callable[[], None]]()  # autograd frees its callbacks if an exception ends the pass

    def hook(_parameter: torch.Tensor) -> None:
        def end() -> None:
            waiting.clear()
            callback()

        if not waiting:
            waiting.add(end)
            queue(lambda: queue(end))  # twice, to come after the reducer

    return hook


@contextmanager
def unfrozen(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    """Let the parameters require gradients. A script may have frozen them for one pass, as a GAN's script does."""
    frozen = [p.requires_grad_(True) for p in parameters if not p.requires_grad]
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)
