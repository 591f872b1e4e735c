"""Reports the optimizer steps that a GradScaler skips. A GradScaler has no hooks, so two of its methods are wrapped."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer


class MethodWrapper:
    """Replaces a method of one object by `hook(original method, *arguments)`, until `remove` is called.

    Several plans may wrap the same method. Copies and pickles of the object have the original method.
    """

    def __init__(self, owner: Any, name: str, hook: Callable[..., Any]) -> None:
        self._owner, self._name = owner, name
        self.method = getattr(owner, name)
        self.hook: Callable[..., Any] | None = hook
        setattr(owner, name, self)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.method(*args, **kwargs) if self.hook is None else self.hook(self.method, *args, **kwargs)

    def __reduce__(self) -> Any:
        return getattr, (self._owner, self._name)

    def remove(self) -> None:
        self.hook = None
        while isinstance(outermost := getattr(self._owner, self._name), MethodWrapper) and outermost.hook is None:
            setattr(self._owner, self._name, outermost.method)


class ScalerHooks:
    """Calls `on_skip(index)` when the scaler skips the step of `optimizers[index]`."""

    def __init__(self, scaler: Any, optimizers: Sequence[Optimizer], on_skip: Callable[[int], None]) -> None:
        self._scaler, self._on_skip = scaler, on_skip
        self._first_parameter_ids = [_first_parameter_id(optimizer) for optimizer in optimizers]
        self._optimizer_stepped = self._scaler_step_called = False
        self.handles = [
            MethodWrapper(scaler, "step", self._step),
            MethodWrapper(scaler, "update", self._update),
            *(optimizer.register_step_post_hook(self._post_step) for optimizer in optimizers),
        ]
        """The handles that remove the hooks."""

    def _post_step(self, *_: Any) -> None:
        self._optimizer_stepped = True

    def _step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        self._optimizer_stepped, self._scaler_step_called = False, True
        result = step(optimizer, *args, **kwargs)
        if not self._optimizer_stepped and (first := _first_parameter_id(optimizer)) in self._first_parameter_ids:
            self._on_skip(self._first_parameter_ids.index(first))
        return result

    def _update(self, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Report all steps as skipped if update() lowers the scale without a preceding step()."""
        step_called, self._scaler_step_called = self._scaler_step_called, False
        scale = None if step_called else self._scaler.get_scale()  # get_scale() waits for the GPU
        update(*args, **kwargs)
        if scale is not None and self._scaler.get_scale() < scale:
            for number in range(len(self._first_parameter_ids)):
                self._on_skip(number)


def _first_parameter_id(optimizer: Optimizer) -> int | None:
    """Return the id of the first parameter. It identifies the optimizer even if a library has wrapped the optimizer."""
    return next((id(p) for group in optimizer.param_groups for p in group["params"]), None)
