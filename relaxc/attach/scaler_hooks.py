"""Wraps the methods of a GradScaler, which has no hooks, to report the steps that loss scaling runs or skips."""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, wraps
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler, OptState
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from relaxc.base.patches import patch
from relaxc.base.torch_compat.objects import never_compiled
from relaxc.errors import ExchangeError
from relaxc.model.training_objects import parameters_of

FUSED_UNSCALING = "_step_supports_amp_scaling"
"""The attribute by which an optimizer tells a GradScaler that its step unscales gradients and handles overflows."""

_watchers: OrderedDict[int, Callable[[GradScaler, Optimizer], None]] = OrderedDict()


def watch_scalers(watcher: Callable[[GradScaler, Optimizer], None]) -> RemovableHandle:
    """Call `watcher` before any enabled GradScaler unscales or steps an optimizer, until the handle is removed."""
    _patch_scaler_class("unscale_")
    _patch_scaler_class("step")
    handle = RemovableHandle(_watchers)
    _watchers[handle.id] = watcher
    return handle


@cache
def _patch_scaler_class(name: str) -> None:
    """Make the method `name` of every GradScaler call the watchers first. The patch is applied once, and stays."""
    method = getattr(GradScaler, name)

    @wraps(method)
    def watched(self: GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        _call_watchers(self, optimizer)
        return method(self, optimizer, *args, **kwargs)

    patch(GradScaler, f"GradScaler.{name}", watched)


@never_compiled
def _call_watchers(scaler: GradScaler, optimizer: Optimizer) -> None:
    if scaler.is_enabled():
        for watcher in list(_watchers.values()):
            watcher(scaler, optimizer)


class MethodWrapper:
    """Replaces a method of one object by `hook(original method, *arguments)`, until `remove` is called.

    Several plans may wrap the same method. Deep copies and pickles of the object have the original method.
    """

    def __init__(self, instance: Any, name: str, hook: Callable[..., Any]) -> None:
        self._instance = instance
        self._name = name
        self.method = getattr(instance, name)
        self.was_instance_attribute = name in vars(instance)
        self.hook: Callable[..., Any] | None = hook
        setattr(instance, name, self)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.method(*args, **kwargs) if self.hook is None else self.hook(self.method, *args, **kwargs)

    def __reduce__(self) -> Any:
        return getattr, (self._instance, self._name)

    def remove(self) -> None:
        self.hook = None
        while isinstance(outermost := getattr(self._instance, self._name), MethodWrapper) and outermost.hook is None:
            if outermost.was_instance_attribute:
                setattr(self._instance, self._name, outermost.method)
            else:
                delattr(self._instance, self._name)


class ScalerHooks:
    """Calls `on_skip(index)` when the scaler skips the step of `optimizers[index]`.

    A fused optimizer skips within its own step, which no hook sees. If `must_see_all_skips(optimizer)` is true, the
    scaler makes that decision instead of the optimizer.
    """

    def __init__(
        self,
        scaler: Any,
        optimizers: Sequence[Optimizer],
        on_skip: Callable[[int], None],
        must_see_all_skips: Callable[[Optimizer], bool],
    ) -> None:
        self._scaler = scaler
        self._on_skip = on_skip
        self._must_see_all_skips = must_see_all_skips
        self._first_parameter_ids = [_first_parameter_id(optimizer) for optimizer in optimizers]
        self._optimizer_ids = [id(optimizer) for optimizer in optimizers]
        self._optimizer_stepped = self._scaler_step_called = False
        self.handles = [
            MethodWrapper(scaler, "step", self._step),
            MethodWrapper(scaler, "update", self._update),
            *(optimizer.register_step_post_hook(self._post_step) for optimizer in optimizers),
        ]

    @never_compiled
    def _post_step(self, *_: Any) -> None:
        self._optimizer_stepped = True

    def _step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        self._optimizer_stepped = False
        self._scaler_step_called = True
        first = _first_parameter_id(optimizer)
        if first not in self._first_parameter_ids or not self._scaler.is_enabled():
            return step(optimizer, *args, **kwargs)
        _check_again_after_overflow(self._scaler, optimizer)
        with _without_fused_unscaling(optimizer) if self._must_see_all_skips(optimizer) else nullcontext():
            result = step(optimizer, *args, **kwargs)
        if not self._optimizer_stepped:
            self._on_skip(self._first_parameter_ids.index(first))
        return result

    def _update(self, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Report the steps that the loop itself left out after an overflow.

        After an overflow without any scaler.step(), all steps count as skipped. A decrease of the scale also counts as
        an overflow, since a loop may check the gradients itself instead of calling unscale_().
        """
        step_called, self._scaler_step_called = self._scaler_step_called, False
        overflowed = _overflowed(self._scaler, [OptState.UNSCALED])  # scaler.step() was not called for them
        old_scale = None if step_called else self._scaler.get_scale()  # get_scale() waits for the GPU
        update(*args, **kwargs)
        all_left_out = not step_called and (bool(overflowed) or self._scaler.get_scale() < old_scale)
        for index, optimizer_id in enumerate(self._optimizer_ids):
            if all_left_out or optimizer_id in overflowed:
                self._on_skip(index)


def has_fused_unscaling(optimizer: Optimizer) -> bool:
    """Return whether the optimizer unscales its gradients within its step.

    Raises ExchangeError (RX0614) if the scaler can't do that in its place, since it refuses float16 gradients.
    """
    if not getattr(optimizer, FUSED_UNSCALING, False):
        return False
    if any(p.requires_grad and p.dtype == torch.float16 for p in parameters_of(optimizer)):
        raise ExchangeError(
            "RX0614",
            "relaxc must know of an overflow before the step, and a GradScaler can't unscale float16",
            "keep the parameters in float32 and use torch.autocast, or use bfloat16 without a GradScaler",
        )
    return True


@contextmanager
def _without_fused_unscaling(optimizer: Any) -> Iterator[None]:
    """Make the scaler, not the optimizer, unscale the gradients and skip the step.

    A fused optimizer would do both inside of its kernel, after the plan's hooks have used the gradients.
    """
    setattr(optimizer, FUSED_UNSCALING, False)
    try:
        yield
    finally:
        setattr(optimizer, FUSED_UNSCALING, True)


def _check_again_after_overflow(scaler: Any, optimizer: Optimizer) -> None:
    """If only another optimizer has overflowed, check this optimizer's gradients again.

    After unscale_(), clipping by one norm for both optimizers may have multiplied the finite gradients by NaN.
    """
    states = scaler._per_optimizer_states  # noqa: SLF001 - there is no public name
    if len(states) < 2 or id(optimizer) not in states:
        return
    overflowed = _overflowed(scaler)
    if overflowed and id(optimizer) not in overflowed:
        scaler._check_inf_per_device(optimizer)  # noqa: SLF001


def _overflowed(scaler: Any, stages: Sequence[OptState] = tuple(OptState)) -> set[int]:
    """Return the ids of the optimizers that are in one of `stages`, and for which unscale_() has found an overflow."""
    states = getattr(scaler, "_per_optimizer_states", {})  # a disabled scaler has none
    return {
        optimizer_id
        for optimizer_id, state in states.items()
        if state["stage"] in stages and any(state["found_inf_per_device"].values())
    }


def _first_parameter_id(optimizer: Optimizer) -> int | None:
    """Return the id of the first parameter. It identifies the optimizer even if a library has wrapped the optimizer."""
    return next(map(id, parameters_of(optimizer)), None)
