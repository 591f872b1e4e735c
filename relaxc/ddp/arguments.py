"""Sorts the arguments of `relaxc.DistributedDataParallel` into arguments for DDP and arguments for `Plan.attach`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

import relaxc
from relaxc.errors import ModelError

WITHOUT_EFFECT = (
    "output_device", "dim", "check_reduction",  # DDP doesn't use them either.
    "find_unused_parameters", "static_graph", "skip_all_reduce_unused_params",  # A plan always finds unused parameters.
    "bucket_cap_mb_list", "batched_grad_copy",  # A plan chooses its buckets and their order.
    "delay_all_reduce_named_params", "param_to_hook_all_reduce",
)  # fmt: skip
"""Arguments of DDP that don't change the result of training."""

REMEDIES = {"mixed_precision": "use torch.autocast, and the spec `bf16` for gradients in 16 bits"}


@dataclass(frozen=True)
class WrapperArguments:
    """The arguments that have an effect. `attach_arguments` are the keyword arguments for `Plan.attach`."""

    device_ids: Sequence[Any] | None
    init_sync: bool
    init_sync_buffers: bool
    broadcast_buffers: bool
    bucket_bytes: int
    """torch.compile cuts its graph into parts with this many bytes of parameters, as it does under DDP."""
    attach_arguments: dict[str, Any]


def sort_arguments(
    ddp_init: Callable[..., None], module: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> WrapperArguments:
    """Sort the arguments by the signatures of `Plan.attach` and of `ddp_init`, the constructor of torch's class.

    Raises:
        TypeError: Neither function has an argument of this name.
        ModelError: (RX0457) relaxc doesn't support one of the arguments, or the module.
    """
    if ignored := ignored_names(module) & dict(module.named_parameters()).keys():
        raise ModelError(
            "RX0457",
            f"DDP is told to ignore parameter {min(ignored)}, but a plan serves all parameters of its model",
            "wrap only the modules whose parameters all workers share",
        )
    attach_names = _attach_names()
    attach_arguments = {name: value for name, value in kwargs.items() if name in attach_names}
    signature = inspect.signature(ddp_init)
    bound = signature.bind(None, module, *args, **{k: v for k, v in kwargs.items() if k not in attach_names})
    given = {k: v for k, v in list(bound.arguments.items())[2:] if v is not signature.parameters[k].default}

    groups = [given.pop("process_group", None), given.pop("device_mesh", None), attach_arguments.get("group")]
    groups = [group for group in groups if group is not None]
    if len(groups) > 1:
        raise ModelError("RX0457", "the wrapper got more than one of process_group, device_mesh and group", "pass one")
    attach_arguments["group"] = groups[0] if groups else None
    if given.pop("gradient_as_bucket_view", False):
        attach_arguments["gradient_as_bucket_view"] = True
    broadcast_buffers = given.pop("broadcast_buffers", True)
    forward_sync = given.pop("forward_sync_buffers", None)
    arguments = WrapperArguments(
        device_ids=given.pop("device_ids", None),
        init_sync=given.pop("init_sync", True),
        init_sync_buffers=broadcast_buffers or forward_sync is not None,
        broadcast_buffers=broadcast_buffers if forward_sync is None else forward_sync,
        bucket_bytes=int(given.pop("bucket_cap_mb", 25) * 2**20),
        attach_arguments=attach_arguments,
    )
    if unsupported := [name for name in given if name not in WITHOUT_EFFECT]:
        remedy = REMEDIES.get(unsupported[0], "leave it out")
        raise ModelError("RX0457", f"relaxc has no counterpart of DDP's argument {unsupported[0]}", remedy)
    return arguments


def torch_arguments(ddp_init: Callable[..., None], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments for torch's constructor by name, without the module and the arguments of `Plan.attach`."""
    from relaxc.training.setup.checks import process_group

    of_attach = _attach_names() - {"gradient_as_bucket_view"}
    own = {name: value for name, value in kwargs.items() if name not in of_attach}
    named = dict(list(inspect.signature(ddp_init).bind(None, None, *args, **own).arguments.items())[2:])
    return named if kwargs.get("group") is None else {"process_group": process_group(kwargs["group"]), **named}


def _attach_names() -> set[str]:
    return inspect.signature(relaxc.Plan.attach).parameters.keys() - {"self", "model"}


def ignored_names(module: nn.Module) -> set[str]:
    """Return the names of the parameters and buffers that the script has told DDP to leave alone."""
    return set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
