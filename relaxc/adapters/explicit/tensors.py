"""Names the tensors of an `Exchange`, and checks the tensors that a script gives it in each call."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from relaxc.errors import ExchangeError
from relaxc.manifest import ModelTrace
from relaxc.protocol.parameters import plain_name
from relaxc.trace.module_roles import roles_of
from relaxc.training.model.parameters import is_plain, local_part

Tensors = torch.Tensor | Iterable[torch.Tensor]


class Templates(NamedTuple):
    """The tensors that give the shapes, dtypes and device of an exchange, and their roles. Both are by name."""

    tensors: dict[str, torch.Tensor]
    roles: dict[str, tuple[str, ...]]


def templates_of(model_or_tensors: nn.Module | Tensors, trace: ModelTrace | None) -> Templates:
    """Return the trained parameters of a model, or tensors under the names "0", "1" and so on.

    Raises ExchangeError (RX0640) if there is no tensor, or if an item is not a tensor.
    """
    if isinstance(model_or_tensors, DistributedDataParallel):
        templates = _of_model(model_or_tensors.module, trace, model_or_tensors.parameters_to_ignore)
    elif isinstance(model_or_tensors, nn.Module):
        templates = _of_model(model_or_tensors, trace, ignored=set())
    else:
        tensors = {str(index): item for index, item in enumerate(as_list(model_or_tensors))}
        templates = Templates(tensors, dict.fromkeys(tensors, ()))
    remedy = "pass a model with trainable parameters, or tensors such as model.parameters()"
    if not templates.tensors:
        raise ExchangeError("RX0640", "the Exchange got no tensors", remedy)
    for name, item in templates.tensors.items():
        if not isinstance(item, torch.Tensor):
            raise ExchangeError("RX0640", f"item {name} of the Exchange is {_describe(item)}", remedy)
    return templates


def _of_model(model: nn.Module, trace: ModelTrace | None, ignored: set[str]) -> Templates:
    trained = {plain_name(name): p for name, p in model.named_parameters() if p.requires_grad and name not in ignored}
    return Templates(dict(trained), roles_of(model, trace))


def as_list(tensors: object) -> list[Any]:
    """Return the items of `tensors`. A single tensor is one item, and not a sequence of rows."""
    return list(tensors) if isinstance(tensors, Iterable) and not isinstance(tensors, torch.Tensor) else [tensors]


def checked_tensor(name: str, template: torch.Tensor, given: torch.Tensor | None) -> torch.Tensor:
    """Return the memory of `given` in this process. Raises ExchangeError (RX0640) unless it fits `template`."""
    if given is None and not template.numel():  # FSDP1 gives an empty shard no gradient.
        return template
    if given is None:
        remedy = "give an unused parameter a gradient of zeros, since another process may have used it"
        raise ExchangeError("RX0640", f"tensor {name} is None, so it can't take its mean", remedy)
    tensor = local_part(given)
    if _describe(tensor) != _describe(template):
        raise ExchangeError(
            "RX0640",
            f"tensor {name} is {_describe(tensor)}, but the Exchange was made for {_describe(template)}",
            "pass the same tensors in the same order in each call, and make another Exchange for other tensors",
        )
    return tensor.detach()


def checked_tensors(templates: dict[str, torch.Tensor], given: Sequence[torch.Tensor | None]) -> list[torch.Tensor]:
    """Apply `checked_tensor` to all tensors of a call, and check that each one has its own memory."""
    if len(given) != len(templates):
        raise ExchangeError(
            "RX0640",
            f"all_reduce got {len(given)} tensors, but the Exchange was made for {len(templates)}",
            "pass all tensors in one call. For a model, pass the gradient of each parameter that requires a gradient",
        )
    tensors = [checked_tensor(*named, each) for named, each in zip(templates.items(), given, strict=True)]
    names_by_address: dict[int, str] = {}
    for name, tensor in zip(templates, tensors, strict=True):
        if not tensor.numel():
            continue
        if (first := names_by_address.setdefault(tensor.data_ptr(), name)) != name:
            raise ExchangeError("RX0640", f"the tensors {first} and {name} share their memory", "pass each tensor once")
        if any(size > 1 and not stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
            raise ExchangeError("RX0640", f"tensor {name} is expanded, so it can't take its mean", "pass a clone")
    return tensors


def _describe(item: object) -> str:
    if not isinstance(item, torch.Tensor):
        return "None" if item is None else f"a {type(item).__name__}"
    kind = "" if is_plain(item) else " (not a plain, dense tensor)"
    return f"{str(item.dtype).removeprefix('torch.')}{list(item.shape)} on {item.device}{kind}"
