"""torch's own exchange of gradients, which a chosen plan replaces for a while: DDP's reducer, or FSDP2's all-reduce."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import wraps
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import nn

from relaxc.choice.timer import StepTimer
from relaxc.training.model.callbacks import weak_call
from relaxc.training.model.sharded_parameter import fsdp_groups

AVERAGING_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks.default_hooks"
"""The module of torch whose hooks only average the gradients, and have no state. A plan may replace these hooks."""
REBUILD_METHODS = (
    "_remove_autograd_hooks",
    "_build_params_for_reducer",
    "_build_debug_param_to_name_mapping",
    "_ddp_init_helper",
)
"""The private methods of DDP that drop its reducer and build a new one."""


class TorchExchange(Protocol):
    """The exchange of a model without a plan. All processes stop it and resume it between the same two passes."""

    name: str

    @property
    def bucket_bytes(self) -> int:
        """The memory that `stop` frees."""

    def obstacle(self) -> str:
        """Return why no plan can take the place of this exchange, or an empty string."""

    def mark_waits(self, timer: StepTimer) -> None:
        """Let the timer mark any waits that are not at the end of a backward pass. Called once."""

    def stop(self) -> None:
        """Called when a plan has been attached."""

    def resume(self) -> None:
        """Called when the plan has been detached, and the replicas are equal."""


class DdpReducer:
    """The reducer of a DistributedDataParallel that torch's constructor has set up.

    DDP takes only one communication hook, which can't be removed, and the script may have used it. So a plan can't
    be a hook. Instead the wrapper drops its reducer, which also frees the buckets, and later builds a new one.
    """

    name = "torch's DDP"

    def __init__(self, wrapper: Any, stand_in: Any) -> None:
        """`stand_in` takes the place of the reducer while a plan runs, since libraries call some of its methods."""
        self._wrapper: Any = weakref.proxy(wrapper)
        self._stand_in = stand_in
        self._trained = {id(parameter) for parameter in wrapper.module.parameters() if parameter.requires_grad}
        trained_bytes = sum(parameter.nbytes for parameter in wrapper.module.parameters() if parameter.requires_grad)
        self.bucket_bytes = 0 if wrapper.gradient_as_bucket_view else trained_bytes
        self.hook: tuple[object, Any] | None = None
        """The state and the script's communication hook, which is a function or a `BuiltinCommHookType`."""

    def obstacle(self) -> str:
        wrapper = self._wrapper
        if self.hook is not None and callable(self.hook[1]) and not _only_averages(self.hook[1]):
            return (
                f"the script's communication hook {name_of_hook(self.hook[1])} may have a state, or do more than "
                "average the gradients. `--spec four_bits` replaces the hook"
            )
        if hasattr(wrapper, "buffer_hook") or wrapper._delay_all_reduce_params:  # noqa: SLF001
            return "the script exchanges some tensors with hooks of its own"
        if getattr(wrapper, "_use_python_reducer", False):
            return "torch.compile compiles DDP's exchange"
        if missing := next((name for name in REBUILD_METHODS if not hasattr(wrapper, name)), None):
            return f"the run couldn't go back to DDP, which lacks the method {missing} in torch {torch.__version__}"
        return ""

    def mark_waits(self, timer: StepTimer) -> None:
        pass

    def stop(self) -> None:
        self._wrapper._remove_autograd_hooks()  # noqa: SLF001
        self._wrapper.reducer = self._stand_in
        self._wrapper.logger = None  # It holds the reducer too.

    def resume(self) -> None:
        """Build a reducer, as DDP does for a copy of itself, and give it the script's settings."""
        wrapper = self._wrapper
        changed = [p for p in wrapper.module.parameters() if p.requires_grad != (id(p) in self._trained)]
        _toggle_requires_grad(changed)  # DDP serves the parameters that required gradients at the wrap.
        try:
            parameters, sparse = wrapper._build_params_for_reducer()  # noqa: SLF001
            names = wrapper._build_debug_param_to_name_mapping(parameters)  # noqa: SLF001
            wrapper._ddp_init_helper(parameters, sparse, names, wrapper.static_graph)  # noqa: SLF001
        finally:
            _toggle_requires_grad(changed)
        wrapper._has_rebuilt_buckets = wrapper._static_graph_delay_allreduce_enqueued = False  # noqa: SLF001
        if wrapper.static_graph:
            wrapper.reducer._set_static_graph()  # noqa: SLF001
            wrapper.logger._set_static_graph()  # noqa: SLF001
        if self.hook is not None:
            _register_again(wrapper.reducer, *self.hook)


def name_of_hook(hook: Any) -> str:
    """Return the name of a function, or of a `BuiltinCommHookType`."""
    return str(getattr(hook, "__name__", None) or getattr(hook, "name", hook))


def dtype_of_hook(hook: Any) -> torch.dtype | None:
    """Return the dtype into which one of torch's hooks converts the gradients, or None for any other hook."""
    name = name_of_hook(hook).lower()
    return torch.float16 if name.startswith("fp16_compress") else torch.bfloat16 if "bf16_compress" in name else None


def _only_averages(hook: Callable[..., Any]) -> bool:
    """Whether a hook is one of torch's hooks that only average. A hook that it wraps must be such a hook too."""
    module = getattr(hook, "__module__", None) or ""
    inner = [cell.cell_contents for cell in getattr(hook, "__closure__", None) or ()]
    return module == AVERAGING_HOOKS and all(map(_only_averages, filter(callable, inner)))


def _toggle_requires_grad(parameters: list[nn.Parameter]) -> None:
    for parameter in parameters:
        parameter.requires_grad_(not parameter.requires_grad)


def _register_again(reducer: Any, state: Any, hook: Any) -> None:
    if not callable(hook):
        dist._register_builtin_comm_hook(reducer, hook)  # type: ignore[attr-defined]  # noqa: SLF001
    else:
        dist._register_comm_hook(reducer, state, hook)  # type: ignore[attr-defined]  # noqa: SLF001


class FsdpAllReduce:
    """FSDP2's all-reduce between the replicas. An attached plan turns it off, so `stop` and `resume` do nothing."""

    name = "torch's FSDP2"
    bucket_bytes = 0

    def __init__(self, module: Any) -> None:
        self._module = module

    def obstacle(self) -> str:
        return ""

    def mark_waits(self, timer: StepTimer) -> None:
        """FSDP waits in a callback of its own. On a CPU, it also waits in the reduction of each group."""
        _mark_calls(self._module._get_fsdp_state(), "_root_post_backward_final_callback", timer)  # noqa: SLF001
        for group in dict.fromkeys(fsdp_groups(self._module).values()):
            if group.device.type == "cpu":
                _mark_calls(group, "post_backward", timer)

    def stop(self) -> None:
        pass

    def resume(self) -> None:
        pass


def _mark_calls(owner: Any, name: str, timer: StepTimer) -> None:
    """Let each call of a method count as a wait."""
    method, begin, end = getattr(owner, name), weak_call(timer.begin_wait), weak_call(timer.end_wait)

    @wraps(method)
    def marked(*arguments: Any) -> None:
        begin()
        try:
            method(*arguments)
        finally:
            end()

    setattr(owner, name, marked)
