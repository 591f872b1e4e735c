"""Splits the arguments of `relaxc.DistributedDataParallel` between DDP and `attach`, and finds unsupported ones."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from relaxc.errors import ModelError
lazy from relaxc.attach.plan import Plan
lazy from relaxc.worker.setup.argument_checks import process_group


def sort_arguments(
    ddp_init: Callable[..., None], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the arguments for `ddp_init`, the constructor of torch's class, and the arguments for `Plan.attach`.

    Raises:
        TypeError: Neither function has an argument of this name.
        ModelError: (RX0457) The arguments name several groups.
    """
    names = inspect.signature(Plan.attach).parameters.keys() - {"self", "model"}
    attach_args = {name: value for name, value in kwargs.items() if name in names}
    bound = inspect.signature(ddp_init).bind(None, None, *args, **{k: v for k, v in kwargs.items() if k not in names})
    ddp_args = dict(list(bound.arguments.items())[2:])
    group = attach_args.pop("group", None)
    if sum(each is not None for each in (ddp_args.get("process_group"), ddp_args.get("device_mesh"), group)) > 1:
        raise ModelError("RX0457", "the wrapper got more than one of process_group, device_mesh and group", "pass one")
    if group is not None:
        ddp_args["process_group"] = process_group(group)
    return ddp_args, attach_args


def unsupported_arguments_error(ddp_args: Mapping[str, Any]) -> ModelError | None:
    """Return an error if an argument keeps some gradients from DDP's communication hook, or else None."""
    remedies = {
        "mixed_precision": "use torch.autocast, and the spec `bf16` for gradients in 16 bits",
        "delay_all_reduce_named_params": "leave it out",
        "skip_all_reduce_unused_params": "leave it out",
    }
    name = next((name for name in remedies if ddp_args.get(name)), None)
    return None if name is None else ModelError("RX0457", f"no plan can serve DDP's argument {name}", remedies[name])
