"""A global optimizer pre-step hook, which calls the registered *watchers* before the step of any optimizer.

torch's global hooks can't be added or removed while they run. Watchers can, so a watcher may attach or detach a plan.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import cache
from typing import Any

from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from relaxc.base.torch_compat.objects import never_compiled

Watcher = Callable[[Optimizer, tuple[Any, ...], dict[str, Any]], None]
"""Takes the optimizer and the arguments of its step."""

_watchers: OrderedDict[int, Watcher] = OrderedDict()


def watch_steps(watcher: Watcher) -> RemovableHandle:
    """Call `watcher` before each step of each optimizer, until the returned handle is removed."""
    _register_hook()
    handle = RemovableHandle(_watchers)
    _watchers[handle.id] = watcher
    return handle


@cache
def _register_hook() -> None:
    register_optimizer_step_pre_hook(_call_watchers)


@never_compiled  # A script may compile the step of its optimizer.
def _call_watchers(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    for key in list(_watchers):
        if key in _watchers:
            _watchers[key](optimizer, args, kwargs)


def closure_of(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return the closure among the arguments of a step, or None. The first argument is the optimizer."""
    return args[1] if len(args) > 1 else kwargs.get("closure")
