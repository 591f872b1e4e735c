"""Names the tensors of an `Exchange`, and validates the tensors that a script passes to each `all_reduce`."""

import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from relaxc.base.torch_compat.sharded_parameter import is_sharded
from relaxc.errors import ExchangeError, ModelError
from relaxc.model.parameters import dense, is_plain, local_shard, refuse_repeated_parameters
from relaxc.model.trace.module_roles import roles_of
from relaxc.plan.manifest import ModelTrace
from relaxc.plan.parameters import plain_name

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
    refuse_repeated_parameters(model)
    trained = {plain_name(name): p for name, p in model.named_parameters() if p.requires_grad and name not in ignored}
    return Templates(dict(trained), roles_of(model, trace))


def refuse_other_shards(model_or_tensors: object, templates: Templates, group: dist.ProcessGroup | None) -> None:
    """Raises ModelError (RX0403) if `group` would average this process's shard with another shard of the model."""
    shard_groups = set(_shard_groups(model_or_tensors, templates))
    if not shard_groups or dist.get_rank(group) < 0:  # The first exchange refuses a group without this process.
        return
    peers = set(dist.get_process_group_ranks(group or dist.group.WORLD)) - {dist.get_rank()}
    if shared := peers & {rank for each in shard_groups for rank in dist.get_process_group_ranks(each)}:
        raise ModelError(
            "RX0403",
            f"ranks {dist.get_rank()} and {min(shared)} have different shards of the model, but both are in the group "
            "of the Exchange",
            "shard within each host, and pass as `group` the processes that have the same shard",
        )


def _shard_groups(model_or_tensors: object, templates: Templates) -> Iterator[dist.ProcessGroup]:
    """Yield the groups over which DTensors or FSDP1 have sharded the templates."""
    tensor: Any
    for tensor in filter(is_sharded, templates.tensors.values()):
        dimensions = (index for index, placement in enumerate(tensor.placements) if hasattr(placement, "dim"))
        yield from map(tensor.device_mesh.get_group, dimensions)
    fsdp = sys.modules.get("torch.distributed.fsdp")  # Importing it takes long.
    if fsdp is not None and isinstance(model_or_tensors, nn.Module):
        wrappers = fsdp.FullyShardedDataParallel.fsdp_modules(model_or_tensors)
        yield from (each.process_group for each in wrappers if each.sharding_strategy != fsdp.ShardingStrategy.NO_SHARD)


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
    if isinstance(given, nn.Parameter):
        remedy = "pass its `.grad`. If you do want to compress and average the weights, pass its `.data`"
        raise ExchangeError("RX0640", f"tensor {name} is a parameter, and not a gradient", remedy)
    tensor = local_shard(given)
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
    filled = [(name, tensor) for name, tensor in zip(templates, tensors, strict=True) if tensor.numel()]
    for name, tensor in filled:
        if any(size > 1 and not stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
            raise ExchangeError("RX0640", f"tensor {name} is expanded, so it can't take its mean", "pass a clone")
    for (first, lower), (second, upper) in pairwise(sorted(filled, key=lambda named: named[1].data_ptr())):
        # Another tensor may lie in the gaps of a tensor that isn't dense.
        if upper.data_ptr() - lower.data_ptr() < (lower.nbytes if dense(lower) else 1):
            message = f"the tensors {first} and {second} share their memory"
            raise ExchangeError("RX0640", message, "pass each element once")
    return tensors


def _describe(item: object) -> str:
    if not isinstance(item, torch.Tensor):
        return "None" if item is None else f"a {type(item).__name__}"
    kind = "" if is_plain(item) else " (not a plain, dense tensor)"
    return f"{str(item.dtype).removeprefix('torch.')}{list(item.shape)} on {item.device}{kind}"
