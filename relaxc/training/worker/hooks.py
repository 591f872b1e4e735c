"""The hooks that a plan sets on the model, the optimizers and a GradScaler. They call a `Worker`, or refuse a misuse.

A GradScaler has no hooks, so two of its methods are wrapped. They report the optimizer steps that it skips.
"""

from __future__ import annotations

import sys
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from types import FrameType
from typing import Any

import torch
from torch import nn
from torch._compile import _disable_dynamo
from torch.amp.grad_scaler import OptState
from torch.optim import Optimizer

from relaxc.errors import ExchangeError, ModelError
from relaxc.training.attach_results import CheckedModel
from relaxc.training.model.callbacks import unfrozen, weak_call
from relaxc.training.model.parameters import KeepAlive, register, unregister
from relaxc.training.model.step_watchers import closure_of, watch_steps
from relaxc.training.model.training_objects import inner_optimizers, parameters_of
from relaxc.training.remedies import begin_again, change_the_optimizer
from relaxc.training.runner.misuse import refuse_step_in_backward
from relaxc.training.state.in_optimizer import StateDictHook, slot_of, state_dict_hook_of
from relaxc.training.worker import model_calls
from relaxc.training.worker.guard import guarded, guarded_step, survives
from relaxc.training.worker.phase import Phase
from relaxc.training.worker.resume import make_entry, restart_if_loaded
from relaxc.training.worker.worker import Worker

FUSED_UNSCALING = "_step_supports_amp_scaling"
"""The attribute by which an optimizer tells a GradScaler that its step unscales gradients and handles overflows."""

Step = tuple[tuple[Any, ...], dict[str, Any]]
"""The arguments of a step. The first is the optimizer."""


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

    A fused optimizer skips within its own step, which no hook sees. If `sees_all_skips(optimizer)`, the scaler skips it
    instead.
    """

    def __init__(
        self,
        scaler: Any,
        optimizers: Sequence[Optimizer],
        on_skip: Callable[[int], None],
        sees_all_skips: Callable[[Optimizer], bool],
    ) -> None:
        self._scaler = scaler
        self._on_skip = on_skip
        self._sees_all_skips = sees_all_skips
        self._first_parameter_ids = [_first_parameter_id(optimizer) for optimizer in optimizers]
        self._optimizer_ids = [id(optimizer) for optimizer in optimizers]
        self._optimizer_stepped = self._scaler_step_called = False
        self.handles = [
            MethodWrapper(scaler, "step", self._step),
            MethodWrapper(scaler, "update", self._update),
            *(optimizer.register_step_post_hook(self._post_step) for optimizer in optimizers),
        ]

    @_disable_dynamo
    def _post_step(self, *_: Any) -> None:
        self._optimizer_stepped = True

    def _step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        self._optimizer_stepped = False
        self._scaler_step_called = True
        first = _first_parameter_id(optimizer)
        if first not in self._first_parameter_ids or not self._scaler.is_enabled():
            return step(optimizer, *args, **kwargs)
        _check_again_after_overflow(self._scaler, optimizer)
        with _without_fused_unscaling(optimizer) if self._sees_all_skips(optimizer) else nullcontext():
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


class ModuleHook(partial[None]):
    """A partial function as a module's hook. Copies and pickles of the module carry hooks without effect."""

    def __deepcopy__(self, _memo: Any) -> ModuleHook:
        return ModuleHook(lambda *_: None)

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickle must load without relaxc. `(0).__init__` is a builtin that takes any arguments and does nothing."""
        return getattr, (0, "__init__")


class StepHooks:
    """Calls `before_step` and `after_step` once for each step of an optimizer.

    torch wraps `step` of each class. So if the step of a subclass calls the step of its base class, the hooks run
    twice, one pair within the other. If a step raises an exception, no hook runs after it: the next step puts back the
    gradients that `before_step` has hidden.
    """

    def __init__(self, worker: Worker, number: int) -> None:
        self._worker = weakref.ref(worker)  # the optimizer may live longer than the model
        self._number = number
        self._step: FrameType | None = None
        self._inner_steps = 0

    @_disable_dynamo  # A script may compile the step of its optimizer.
    def before(self, _optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Step | None:
        worker = self._worker()
        if worker is None:
            return None
        if self._is_inner():
            self._inner_steps += 1
            return None
        if self._step is not None:
            worker.runner.passes.unhide(self._number)
        self._step = _frame_of_step()
        self._inner_steps = 0
        closure = closure_of(args, kwargs)
        if closure is None:  # A closure has a forward pass, which restarts the plan.
            restart_if_loaded(worker, follows_pass=worker.phase is Phase.TRAINING)
        replaced = guarded_step(worker, self._number, closure)
        if replaced is None:
            return None
        return (args[0], replaced, *args[2:]), {k: v for k, v in kwargs.items() if k != "closure"}

    @_disable_dynamo
    def after(self, *_: Any) -> None:
        if self._inner_steps:
            self._inner_steps -= 1
            return
        self._step = None
        if (worker := self._worker()) is not None:
            guarded(Worker.after_step, worker, self._number)

    @property
    def running(self) -> bool:
        """Whether a step has begun and not ended."""
        return self._step is not None

    def _is_inner(self) -> bool:
        """Whether the step that has begun is still running, further up the stack."""
        frame = sys._getframe(2) if self._step is not None else None  # noqa: SLF001
        while frame is not None:
            if frame is self._step:
                return True
            frame = frame.f_back
        return False


def _frame_of_step() -> FrameType | None:
    """Return the frame of torch's wrapper around `step`, which calls the hooks."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    return next((frame for frame in frames if frame.f_globals.get("__name__") == Optimizer.__module__), None)


class TorchHooks:
    """Holds all hooks of one worker, and lets the model keep that worker alive."""

    def __init__(self) -> None:
        self._checked: CheckedModel | None = None
        """The model on which `_handles` were registered."""
        self._handles: list[Any] = []
        self._slots: list[tuple[StateDictHook, int]] = []
        self._keep_alive = KeepAlive()

    def connect(self, worker: Worker) -> None:
        """Set the callbacks of the reducer. The hooks on the script's objects outlast a change of the members."""
        checked = worker.runner.checked
        _set_reducer_callbacks(worker)
        if self._checked is not None:
            return
        self._checked = checked
        self._keep_alive = register(worker, checked.training.model, checked.parameters.tensors)
        self._handles.extend(_register_model_hooks(worker))  # one by one, so that `remove` works after an error
        self._handles.extend(_register_step_hooks(worker))
        saved_with = () if worker.options.is_chosen else checked.training.optimizers
        self._slots = [(state_dict_hook_of(o), slot_of(checked.training.model, o)) for o in saved_with]
        for number, (hook, slot) in enumerate(self._slots):
            hook.make_entry[slot] = partial(_guarded_event(make_entry, worker), number == 0)

    def remove(self) -> None:
        if (checked := self._checked) is None:
            return
        self._checked = None
        unregister(self._keep_alive, checked.training.model, checked.parameters.tensors)
        for hook, slot in self._slots:
            hook.make_entry.pop(slot, None)
        while self._handles:
            self._handles.pop().remove()


def _weak_event(event: Callable[..., Any], worker: Worker) -> Callable[..., Any]:
    """Like `weak_call`, for a function whose first argument is the worker."""
    reference = weakref.ref(worker)

    def call(*arguments: Any) -> Any:
        alive = reference()
        return None if alive is None else event(alive, *arguments)

    return call


def _guarded_event(event: Callable[..., Any], worker: Worker) -> Callable[..., Any]:
    """Like `_weak_event`, for a hook that the reducer doesn't call. The reducer guards its own callbacks."""
    return _weak_event(partial(guarded, event), worker)


def _guarded_hook(event: Callable[..., None], worker: Worker, *arguments: Any) -> ModuleHook:
    return ModuleHook(model_calls.outside_of_graph, event, worker, *arguments)


def _set_reducer_callbacks(worker: Worker) -> None:
    runner = worker.runner
    reducer = runner.connection.reducer
    reducer.set_on_program_buckets(weak_call(runner.buckets_ready))
    reducer.set_on_accumulate(_weak_event(_on_accumulate, worker))
    reducer.set_on_backward(_weak_event(_on_backward, worker))
    reducer.set_on_error(_weak_event(survives, worker))
    if (processes := runner.host_processes) is not None:
        reducer.set_host_callbacks(weak_call(processes.begin_pass), weak_call(processes.before_sending))


def _on_accumulate(worker: Worker, parameter: int) -> None:
    worker.runner.attempt(worker.runner.passes.pre_accumulate, parameter)


def _on_backward(worker: Worker) -> None:
    worker.runner.attempt(worker.after_backward)


def _on_scaler_skip(worker: Worker, number: int) -> None:
    """Handle a step that a GradScaler skips. Unlike a skip by the loop, it counts as a step of a delay."""
    worker.runner.passes.stepped(number)
    worker.skip_step(number)


def _follows_all_steps(worker: Worker) -> bool:
    """Whether the worker must see each forward and each skipped step, even if the script bypasses the model."""
    return bool(worker.runner.programs) or worker.recovery is not None


def _must_see_skips(worker: Worker, optimizer: Optimizer) -> bool:
    return _follows_all_steps(worker) and has_fused_unscaling(optimizer)


def _register_model_hooks(worker: Worker) -> Iterator[Any]:
    """Register the hooks on the modules and the frozen parameters, and yield their handles.

    With `prepend`, the plan's forward pre-hooks run before all other hooks, such as the hooks by which FSDP gathers the
    weights. The hook that is registered last runs first.
    """
    checked = worker.runner.checked
    programs = worker.runner.programs
    model = checked.training.model
    if not worker.options.is_chosen:
        yield from _register_load_hooks(worker)
    if programs:
        read = _guarded_hook(model_calls.before_state_dict, worker)
        yield from (m.register_state_dict_pre_hook(read) for m in model.modules())  # type: ignore[no-untyped-call]
    if _follows_all_steps(worker):
        yield from register_module_hooks(worker)
    yield model.register_forward_pre_hook(ModuleHook(model_calls.before_model, worker), prepend=True)
    yield from (_refuse_unfrozen(n, p, worker) for n, p in checked.parameters.frozen if p.is_floating_point())


def _register_load_hooks(worker: Worker) -> Iterator[Any]:
    """Register a hook for `load_state_dict` on each module that owns a trained parameter, and yield the handles."""
    trained = set(map(id, worker.runner.checked.parameters.tensors))
    for module in worker.training.model.modules():
        if names := [name for name, p in module.named_parameters(recurse=False) if id(p) in trained]:
            yield module.register_load_state_dict_pre_hook(_guarded_hook(model_calls.before_load, worker, names))  # type: ignore[no-untyped-call]


def _register_step_hooks(worker: Worker) -> Iterator[Any]:
    """Register the hooks on the optimizers and the scaler, and yield their handles."""
    training = worker.training
    step_hooks = [StepHooks(worker, number) for number in range(len(training.optimizers))]
    for hooks, optimizer in zip(step_hooks, training.optimizers, strict=True):
        yield optimizer.register_step_pre_hook(hooks.before)
        yield optimizer.register_step_post_hook(hooks.after)
        _move_before_other_hooks(optimizer)
    if training.scaler is not None:
        on_skip = _guarded_event(_on_scaler_skip, worker)
        sees_all_skips = _guarded_event(_must_see_skips, worker)
        yield from ScalerHooks(training.scaler, training.optimizers, on_skip, sees_all_skips).handles
    yield _refuse_other_optimizers(worker, step_hooks)


def _move_before_other_hooks(optimizer: Optimizer) -> None:
    """Let the newest post-hook run before the script's hooks, which then see the weights of a complete step.

    The hooks of several plans keep their order, since a worker that skips the step runs the plans in this order too.
    """
    hooks: Any = optimizer._optimizer_step_post_hooks  # noqa: SLF001 - torch can't prepend such a hook
    older = list(hooks)[:-1]
    of_plans = [n for n, key in enumerate(older) if isinstance(getattr(hooks[key], "__self__", None), StepHooks)]
    for key in older[max(of_plans, default=-1) + 1 :]:
        hooks.move_to_end(key)


def _owns_parameters(module: nn.Module) -> bool:
    return any(True for _ in module.parameters(recurse=False))


def _refuse_other_optimizers(worker: Worker, step_hooks: Sequence[StepHooks]) -> Any:
    """Watch all steps, and raise RX0432 if an optimizer that was not passed to attach updates the model.

    The plan's step hooks would not run for such an optimizer. A plan that only compresses gradients needs no such
    hooks, and only refuses a step during backward() (RX0475).
    """

    def refuse(worker: Worker, optimizer: torch.optim.Optimizer, _args: Any, _kwargs: Any) -> None:
        runner = worker.runner
        checked = runner.checked
        if optimizer in checked.training.optimizers or any(hooks.running for hooks in step_hooks):
            return  # a wrapper's step calls the step of the optimizer within it
        trained = {id(p) for p in checked.parameters.tensors}
        for inner in inner_optimizers(optimizer):  # the hooks of an inner optimizer run when the outer one steps it
            if inner in checked.training.optimizers:
                trained -= set(map(id, parameters_of(inner)))
        if trained.isdisjoint(map(id, parameters_of(optimizer))):
            runner.passes.expect_no_step()  # the optimizer belongs to another model
            runner.programs.allow_changes()
            return
        refuse_step_in_backward(optimizer)
        if not checked.compiled.only_compresses_gradients:
            raise ModelError(
                "RX0432",
                f"{type(optimizer).__name__} updates parameters for which the plan follows another optimizer",
                change_the_optimizer(checked.training.model),
            )
        runner.passes.stepped(None)
        if worker.options.is_chosen and worker.phase is Phase.TRAINING:
            worker.count_step_of_new_optimizer()

    return watch_steps(_guarded_event(refuse, worker))


def register_module_hooks(worker: Worker) -> list[Any]:
    """Register a forward pre-hook on each submodule that owns parameters, because a loop may call it directly."""
    model = worker.training.model
    hook = ModuleHook(model_calls.before_submodule, worker)
    modules = [m for m in model.modules() if m is not model and _owns_parameters(m)]
    return [m.register_forward_pre_hook(hook, prepend=True) for m in modules]


def _refuse_unfrozen(name: str, parameter: nn.Parameter, worker: Worker) -> Any:
    """Register a hook that refuses a gradient for a parameter that was frozen at attach, and so is not exchanged.

    A pass without an exchange may train it with another optimizer, as a linear probe does.
    """

    def refuse(worker: Worker, tensor: torch.Tensor) -> None:
        optimized = (p for optimizer in worker.training.optimizers for p in parameters_of(optimizer))
        if worker.runner.connection.reducer.enabled or any(p is tensor for p in optimized):
            message = f"parameter {name} was frozen when training began, and has a gradient now"
            raise ModelError("RX0410", message, begin_again(worker.training.model))

    with unfrozen([parameter]):
        return parameter.register_post_accumulate_grad_hook(_guarded_event(refuse, worker))  # type: ignore[no-untyped-call]
