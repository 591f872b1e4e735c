"""Runs a forward and records when each weight is first read, and by which module."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from relaxc.planner.profile.clock import Clock
from relaxc.planner.profile.sample import Sample
from relaxc.planner.profile.weight_reads import (
    FirstRead,
    Live,
    Reads,
    compiled_modules,
    is_read,
    module_name,
    names_by_id,
)


def record_forward(model: nn.Module, sample: Sample, live: Live, clock: Clock) -> Reads:
    """Run one forward with a hook on each module and on each function of torch. Errors of the model pass through.

    Compiled modules run uncompiled. All weights of a compiled module count as read when it is called, because a
    compiled function takes all its weights at once.
    """
    modules = _ModuleStack(clock, frozenset(compiled_modules(model)))
    recorder = _ReadRecorder(names_by_id(live), modules)
    with clock.running(), without_compile(), _module_hooks(model, modules):
        modules.enter("")
        start = modules.entered[""]
        with recorder:
            model(*sample.args, **sample.kwargs)
        end = clock.mark()
    first = {name: FirstRead(clock.between(start, mark), module) for name, (mark, module) in recorder.first.items()}
    entered = {name: clock.between(start, mark) for name, mark in modules.entered.items()}
    return Reads(clock.between(start, end), first, entered)


def without_compile() -> AbstractContextManager[Any]:
    """Within this context torch.compile compiles nothing, and compiled functions run uncompiled."""
    if "torch._dynamo" not in sys.modules:
        return nullcontext()
    stance: AbstractContextManager[Any] = torch.compiler.set_stance("force_eager")
    return stance


class _ModuleStack:
    """The modules whose forward is running, outermost first. `entered` is when each was first called."""

    def __init__(self, clock: Clock, compiled: frozenset[str]) -> None:
        self._clock, self._compiled = clock, compiled
        self._running: list[tuple[str, Any]] = []
        self.entered: dict[str, Any] = {}

    def enter(self, name: str) -> None:
        mark = self._clock.mark()
        self.entered.setdefault(name, mark)
        self._running.append((name, mark))

    def leave(self, name: str) -> None:
        if self._running[-1][0] == name and len(self._running) > 1:
            self._running.pop()

    def reader(self) -> tuple[Any, str]:
        """The time and the module that a read counts for now."""
        for name, mark in self._running:
            if name in self._compiled:
                return mark, name
        return self._clock.mark(), self._running[-1][0]


class _ReadRecorder(TorchFunctionMode):
    """Records the first read of each weight: `first` maps its name to a mark and a module."""

    def __init__(self, names: Mapping[int, str], modules: _ModuleStack) -> None:
        super().__init__()
        self._names, self._modules = names, modules
        self.first: dict[str, tuple[Any, str]] = {}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        unread = [name for name in self._weights_in((args, kwargs)) if name not in self.first]
        if not unread:
            return func(*args, **kwargs)
        reader = self._modules.reader()
        result = func(*args, **kwargs)
        if is_read(getattr(func, "__name__", ""), result):
            for name in unread:
                self.first.setdefault(name, reader)
        return result

    def _weights_in(self, value: Any) -> Iterator[str]:
        if isinstance(value, torch.Tensor):
            if id(value) in self._names:
                yield self._names[id(value)]
        elif isinstance(value, tuple | list):
            for part in value:
                yield from self._weights_in(part)
        elif isinstance(value, dict):
            yield from self._weights_in(tuple(value.values()))


@contextmanager
def _module_hooks(model: nn.Module, modules: _ModuleStack) -> Iterator[None]:
    def enter_hook(name: str) -> Callable[..., None]:
        return lambda *_: modules.enter(name)

    def leave_hook(name: str) -> Callable[..., None]:
        return lambda *_: modules.leave(name)

    handles = []
    try:
        for wrapped_name, module in model.named_modules():
            if isinstance(module, torch.jit.ScriptModule):
                continue  # scripted modules accept no hooks
            name = module_name(wrapped_name)
            handles.append(module.register_forward_pre_hook(enter_hook(name), prepend=True))
            handles.append(module.register_forward_hook(leave_hook(name), always_call=True))
        yield
    finally:
        for handle in handles:
            handle.remove()
