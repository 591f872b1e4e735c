"""Reads the private attributes of modules, optimizers and GradScalers."""
# ruff: noqa: SLF001

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo as never_compiled

__all__ = ["never_compiled"]

WRAPPERS = ("torch.nn.parallel.", "torch.distributed.fsdp", "torch.distributed._composable")
"""The modules of torch whose classes exchange gradients themselves."""
STATE_DICT_HOOKS = "_optimizer_state_dict_post_hooks"
"""The attribute in which an optimizer keeps the hooks that follow `state_dict()`."""


def all_parameters(module: nn.Module, recurse: bool = True) -> Iterator[nn.Parameter]:
    """Yield the parameters as DDP finds them. A model may override `parameters()` to list only some of them."""
    return (parameter for _, parameter in module.named_parameters(recurse=recurse))


def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the dictionary in which the module keeps its parameters. A lookup takes a tenth of getattr's time."""
    return module._parameters


def own_buffers(module: nn.Module) -> dict[str, Any]:
    """Return the dictionary in which the module keeps its buffers."""
    return module._buffers


def own_modules(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the dictionary in which the module keeps its children."""
    return module._modules


def uncompiled(model: nn.Module) -> nn.Module:
    """Return the module that `torch.compile` has wrapped, or else `model`."""
    inner = model._modules.get("_orig_mod")
    return model if inner is None else inner


def persistent_buffer_names(module: nn.Module) -> list[str]:
    """Return the names of the module's own saved buffers. `named_buffers()` leaves out a buffer that is still None."""
    buffers = dict(module._buffers.items())  # The dictionary of a module of TorchScript is not iterable.
    return [name for name in buffers if name not in module._non_persistent_buffers_set]


def has_step_hooks(optimizer: Any) -> bool:
    """Whether the object's step runs torch's hooks. A wrapper that skips torch's constructor has none."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def has_scaled(scaler: Any) -> bool:
    """Whether a GradScaler has scaled a loss."""
    return getattr(scaler, "_scale", None) is not None


def is_of_replicate(module: nn.Module) -> bool:
    """Whether DDP's argument `module` comes from replicate(), which wraps a list of parameters and hides the model."""
    return type(module) is nn.ParameterList


def exchanges_any(wrapper: nn.parallel.DistributedDataParallel, parameters: Iterable[Tensor]) -> bool:
    """Whether DDP sends the gradient of one of these parameters to another process."""
    trained = {id(parameter) for parameter in wrapper._module_parameters if parameter.requires_grad}
    return wrapper.process_group.size() > 1 and not trained.isdisjoint(map(id, parameters))


def is_scripted(module: nn.Module) -> bool:
    """Whether a module is one of TorchScript, which takes no hooks. A future torch may lack TorchScript."""
    return isinstance(module, getattr(getattr(torch, "jit", None), "ScriptModule", ()))
