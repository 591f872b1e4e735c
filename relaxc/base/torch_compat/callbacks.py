"""Wraps private autograd APIs: the current backward pass and its final callbacks. Also has weakly referencing hooks."""

import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from relaxc.base.torch_compat.objects import never_compiled

NO_PASS = -1


def weak_call(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `method` through a weak reference.

    The garbage collector can't see references held by C++ hooks, so a strong reference would keep the model alive.
    """
    reference = weakref.WeakMethod(method)

    def call(*arguments: Any) -> Any:
        alive = reference()
        return None if alive is None else alive(*arguments)

    return call


def wrap_method(owner: Any, method: str, context: Callable[[], AbstractContextManager[Any] | None]) -> RemovableHandle:
    """Run each call of `owner.<method>` within the result of `context()`, if any. Later contexts are innermost."""
    if not isinstance(hooked := getattr(owner, method), _HookedMethod):
        setattr(owner, method, hooked := _HookedMethod(hooked))
    handle = RemovableHandle(hooked.contexts)
    hooked.contexts[handle.id] = context
    return handle


class _HookedMethod:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method
        self.contexts: OrderedDict[int, Callable[[], Any]] = OrderedDict()

    @never_compiled
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            for context in filter(None, [make() for make in self.contexts.values()]):
                stack.enter_context(context)
            return self._method(*args, **kwargs)


def current_pass() -> int:
    """Return the number of the running backward pass, or NO_PASS. Later and nested passes have higher numbers."""
    return torch._C._current_graph_task_id()  # noqa: SLF001 - there is no public name


def is_capturing() -> bool:
    """Whether a CUDA graph is being captured. A build of torch without CUDA can't be asked about its stream."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


def queue(callback: Callable[[], None]) -> None:
    """Call `callback` at the end of the running backward pass."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)  # noqa: SLF001 - as FSDP does


def queue_last(callback: Callable[[], None]) -> None:
    """Call `callback` after all callbacks that the running backward pass queues, such as FSDP's final wait."""
    queue(lambda: queue(callback))


def after_backward(callback: Callable[[], None]) -> Callable[[torch.Tensor], None]:
    """Return a hook for gradients that calls `callback` once, at the end of each backward pass."""
    waiting = weakref.WeakSet[Callable[[], None]]()  # autograd frees its callbacks if an exception ends the pass

    def hook(_parameter: torch.Tensor) -> None:
        def end() -> None:
            waiting.clear()
            callback()

        if not waiting:
            waiting.add(end)
            queue_last(end)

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
