"""Decides whether a plan may replace a DDP communication hook that the script has registered.

A plan averages the gradients, so it may replace only torch's built-in averaging hooks. A custom hook may sum, clip or
log the gradients.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from relaxc.errors import ModelError

Hook = Callable[..., Any]

PACKAGE = "torch.distributed.algorithms.ddp_comm_hooks"
STATELESS = {f"{PACKAGE}.default_hooks"}
"""The modules of torch whose hooks only average the gradients. An autotuned plan may replace these hooks."""
AVERAGING = STATELESS | {f"{PACKAGE}.{name}" for name in ("powerSGD_hook", "quantization_hooks", "post_localSGD_hook")}
"""The modules of torch whose hooks compute or approximate a mean. A named spec replaces these hooks."""
STEPPING = {f"{PACKAGE}.optimizer_overlap_hooks", f"{PACKAGE}.ddp_zero_hook"}
"""The modules of torch whose hooks update the weights. Without its hook, such a script would not train."""
COMM_HOOK_MODULE = "relaxc.integrations.explicit.exchange"
"""The module of `relaxc.comm_hook`."""


def unsupported_hook_reason(hook: Hook, state: object, group: dist.ProcessGroup) -> str:
    """Return why an autotuned plan can't replace the hook, or an empty string."""
    modules = _modules_of(hook)
    if modules <= STATELESS:
        return unsupported_state_reason(state, group)
    if COMM_HOOK_MODULE in modules:
        return "the script exchanges with its own spec, through relaxc.comm_hook"
    if modules & STEPPING:
        return "the script's communication hook steps the optimizer within backward()"
    return (
        f"the script's communication hook {name_of_hook(hook)} may have a state, or do more than average the gradients"
    )


def check_replaceable(hook: Hook) -> None:
    """Raise ModelError (RX0457, RX0475) unless a named spec may replace the hook."""
    modules = _modules_of(hook)
    if modules & STEPPING:
        message = "the communication hook steps the optimizer within backward(), but a spec replaces this hook"
        raise ModelError("RX0475", message, "call optimizer.step() after backward()")
    if COMM_HOOK_MODULE in modules:
        message = "the model has two specs: one from `--spec` or the wrapper, and one from relaxc.comm_hook"
        raise ModelError("RX0457", message, "leave out one of the two")
    if not modules <= AVERAGING:
        raise ModelError(
            "RX0457",
            f"the spec would replace the script's communication hook {name_of_hook(hook)}, which may do more than "
            "average the gradients",
            "remove the hook, and do its other work after backward(). If the hook sums the gradients, multiply the "
            "loss by the number of workers instead",
        )


def unsupported_state_reason(state: object, group: dist.ProcessGroup) -> str:
    """Return why no plan that averages over `group` can replace a hook with this state, or an empty string."""
    of_hook = getattr(state, "process_group", state)
    if isinstance(of_hook, dist.ProcessGroup) and of_hook.size() < group.size():
        return f"the script's communication hook averages over only {of_hook.size()} of the {group.size()} ranks"
    return ""


def dtype_of_hook(hook: Hook) -> torch.dtype | None:
    """Return the dtype in which the hook sends the gradients, or None if it keeps their dtype."""
    dtypes = {"fp16_compress": torch.float16, "bf16_compress": torch.bfloat16}
    return next((dtype for name, dtype in dtypes.items() if name_of_hook(hook).startswith(name)), None)


def name_of_hook(hook: Hook) -> str:
    """Return the name in the hook's definition, which `functools.wraps` doesn't change."""
    return str(hook.__code__.co_name if hasattr(hook, "__code__") else getattr(hook, "__name__", hook))


def _modules_of(hook: Hook) -> set[str]:
    """Return the module that defines the hook. For a wrapper of torch, add the modules of the hooks within it."""
    # `__module__` would not do, since `functools.wraps` copies it to a function of the script.
    module = getattr(hook, "__globals__", {}).get("__name__", "")
    cells = (hook.__closure__ or ()) if module in STATELESS else ()
    return {module}.union(*(_modules_of(cell.cell_contents) for cell in cells if callable(cell.cell_contents)))
