"""Exports a model as an FX graph. This changes the model and torch, so it runs only in the process of a trace.

That process can't use a GPU or other workers, so the model is traced without shards, as if it were on a CPU.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from types import FunctionType
from typing import Any

import torch
import torch.utils.checkpoint
import torch.utils.deterministic
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from relaxc.trace.batch import Sample, tensors_in

HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


def export_model(model: nn.Module, sample: Sample) -> torch.export.ExportedProgram:
    """Return the graph of a call of the model. Its names of parameters and modules begin with `model.`."""
    replace = cache(lambda tensor: _placeholder(tensor, isinstance(tensor, nn.Parameter)))  # keeps tied weights tied
    for name in HOOKS:
        getattr(nn.modules.module, f"_global{name}").clear()
    is_sharded = any(hasattr(parameter, "device_mesh") for parameter in model.parameters())
    for module in model.modules():
        _remove_hooks(module)
        if is_sharded and isinstance(vars(module).get("forward"), FunctionType):
            del module.forward  # torchtitan redistributes DTensors in such a wrapper, where torch uses hooks
        for tensors in (module._parameters, module._buffers):  # noqa: SLF001 - setattr would run the script's code
            for name, tensor in list(tensors.items()):
                tensors[name] = None if tensor is None else replace(tensor)
    device = getattr(torch.accelerator.current_accelerator(), "type", "cpu")
    if torch.is_autocast_enabled(device):
        torch.set_autocast_enabled("cpu", True)
    # These parts need a device, other workers or a compiler. Their replacements read the same weights.
    torch.cuda.is_available = lambda: False
    nn.SyncBatchNorm.forward = nn.BatchNorm1d.forward  # type: ignore[method-assign]
    torch.utils.checkpoint.CheckpointFunction.apply = lambda function, _, *args: function(*args)  # type: ignore[method-assign]
    torch._dynamo.config.error_on_nested_fx_trace = False  # noqa: SLF001
    with torch.enable_grad():
        return torch.export.export(_Call(model, sample), (), strict=False)


def _remove_hooks(module: nn.Module) -> None:
    """Remove all hooks, since they may write files or gather shards. Only the hooks that compute a weight stay."""
    for hooks in (getattr(module, name) for name in HOOKS):
        for key, hook in list(hooks.items()):
            if not str(getattr(hook, "__module__", "")).startswith("torch.nn.utils"):
                del hooks[key]


def _placeholder(tensor: torch.Tensor, is_parameter: bool = False) -> Any:
    """Return a plain CPU tensor with the whole shape of `tensor`. Its memory is never touched, so it takes none."""
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    empty = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    return nn.Parameter(empty, tensor.requires_grad) if is_parameter else empty


class _Call(nn.Module):
    """Calls the model. torch.export would refuse arguments and outputs of unknown classes, such as caches."""

    def __init__(self, model: nn.Module, sample: Sample) -> None:
        super().__init__()
        self.model, self._sample = model, lambda: sample

    def forward(self) -> list[torch.Tensor]:
        args, kwargs = self._sample()  # type: ignore[no-untyped-call]
        with OnCpu():
            return list(tensors_in(self.model(*args, **kwargs)))


class OnCpu(TorchFunctionMode):
    """Replaces each other device in the arguments of torch's functions by the CPU, and each tensor on such a device."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map(_on_cpu, (args, kwargs or {}))
        name = getattr(func, "__name__", "")
        if name == "cuda" or (name == "to" and type(args[-1]) is int):
            return args[0]
        return func(*args, **kwargs | ({"device": "cpu"} if "device" in kwargs else {}))


def _on_cpu(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        if not value.is_cpu or hasattr(value, "device_mesh"):  # a DTensor would need other workers
            return _placeholder(value)
        # A fork doesn't copy shared memory, which has the batches of a DataLoader's processes.
        is_shared = type(value) is torch.Tensor and value.layout is torch.strided and value.is_shared()  # type: ignore[no-untyped-call]
        return value.clone() if is_shared else value
    is_device = isinstance(value, torch.device) or (isinstance(value, str) and value.startswith("cuda"))
    return torch.device("cpu") if is_device else value
