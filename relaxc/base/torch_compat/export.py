"""Prepares a model for torch.export, in a process that ends after the export."""
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partialmethod
from importlib import import_module
from typing import Any

import torch
from torch import nn

HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


def import_exporter() -> None:
    """Import the modules that torch.export would import in its first call."""
    import_module("torch.export._trace")


def remove_hooks(model: nn.Module) -> None:
    """Remove the hooks, since they may write files or gather shards. Keep torch's hooks that compute a weight."""
    for name in HOOKS:
        getattr(nn.modules.module, f"_global{name}").clear()
        for hooks in (getattr(module, name) for module in model.modules()):
            for key, hook in list(hooks.items()):
                if not str(getattr(hook, "__module__", "")).startswith("torch.nn.utils"):
                    del hooks[key]


def replace_tensors(module: nn.Module, replacement_of: Callable[[torch.Tensor], Any]) -> None:
    """Replace the module's own parameters and buffers. `setattr` would run the script's code."""
    module._parameters = dict(module._parameters.items())  # ZeRO's own class gathers on a read.
    for tensors in (module._parameters, module._buffers):
        for name, tensor in list(tensors.items()):
            tensors[name] = None if tensor is None else replacement_of(tensor)


def ignore_compiled_modules() -> None:
    """Let the trace run a module of torch.compile as a plain module."""
    torch._dynamo.config.error_on_nested_fx_trace = False


@contextmanager
def answering_guards(answer: Callable[[type], Any]) -> Iterator[None]:
    """Resolve each data-dependent guard with `answer`, which gets the type of the value: bool, int or float."""
    from torch.fx.experimental.sym_node import SymNode

    guards = {kind: getattr(SymNode, f"guard_{kind.__name__}") for kind in (bool, int, float)}
    for kind, guard in guards.items():
        setattr(SymNode, guard.__name__, partialmethod(_guard_or_answer, guard, kind, answer))
    for symbol in (torch.SymBool, torch.SymInt, torch.SymFloat):
        symbol.__format__ = lambda *_: "1"  # type: ignore[method-assign]
    try:
        yield
    finally:
        for guard in guards.values():
            setattr(SymNode, guard.__name__, guard)


def _guard_or_answer(node: Any, guard: Any, kind: type, answer: Callable[[type], Any], *place: Any) -> Any:
    from torch.fx.experimental.symbolic_shapes import GuardOnDataDependentSymNode

    try:
        return guard(node, *place)
    except GuardOnDataDependentSymNode:
        value = answer(kind)
    if kind is int:  # The value may be a size, so the shapes of other tensors must agree with it.
        bounds = node.shape_env.bound_sympy(node.expr)
        value = int(sorted([bounds.lower, value, bounds.upper])[1])
        torch._check(torch.SymInt(node) == value)  # type: ignore[no-untyped-call]
    return value
