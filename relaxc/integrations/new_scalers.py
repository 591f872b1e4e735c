"""Finds out whether a GradScaler that is newer than the plan belongs to its model.

An attach needs all workers, but one process may make a scaler alone, for example for a linear probe. So a new scaler
counts only when it has scaled a backward pass of the model, which all workers run together.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.amp.grad_scaler import GradScaler

from relaxc.attach.scaler_hooks import MethodWrapper
from relaxc.base.torch_compat.callbacks import after_backward
from relaxc.integrations.find_optimizers import find_scalers
from relaxc.model.trace.graph import tensors_in

_running: list[GradScaler] = []
"""During a backward pass, the watched scaler that has scaled its loss."""
_clear_after_backward = after_backward(_running.clear)


class NewScalers:
    """Watches the scalers that were made since the first attach. `followed` is the scaler of that attach, or None."""

    def __init__(self, followed: Any) -> None:
        self.followed = followed
        """The scaler of the model's last backward pass."""
        self._older = weakref.WeakSet(find_scalers())
        self.watched = weakref.WeakSet[GradScaler]()

    def watch(self) -> None:
        for scaler in find_scalers():
            if scaler not in self._older:
                self.watched.add(scaler)
                if "scale" not in vars(scaler):
                    MethodWrapper(scaler, "scale", partial(_scale, scaler))

    def loss_scale(self) -> float:
        """Return the scale of the model's backward pass that begins now."""
        if _running and _running[-1] in self.watched:
            self.followed = _running[-1]
        return 1.0 if self.followed is None else float(self.followed.get_scale())


def _scale(scaler: GradScaler, scale: Callable[[Any], Any], outputs: Any) -> Any:
    def begin_backward(gradient: Any) -> None:
        _running[:] = [scaler]
        _clear_after_backward(gradient)

    scaled = scale(outputs)
    for tensor in tensors_in(scaled):
        if tensor.requires_grad:
            tensor.register_hook(begin_backward)  # type: ignore[no-untyped-call]
    return scaled
