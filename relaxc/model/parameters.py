"""Inspects a model's parameters, storage and shards, and rejects unsupported models."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from relaxc.base.torch_compat.objects import WRAPPERS, all_parameters
from relaxc.base.torch_compat.sharded_parameter import (
    Fragment,
    adopt_replaced_parameters,
    drop_gathered_weights,
    is_sharded,
    shard_position,
    sharded_parameters,
)
from relaxc.base.torch_compat.sharded_parameter import local_shard as local_shard  # noqa: PLC0414 - for the other folders
from relaxc.base.torch_compat.tensors import stored_values, version_of
from relaxc.errors import ModelError
from relaxc.model.remedies import USE_BARE_MODEL
from relaxc.model.trace.module_roles import roles_of
from relaxc.plan.manifest import Manifest, ModelTrace
from relaxc.plan.parameters import Parameter, plain_name

DTYPES = {torch.float32: "f32", torch.float16: "f16", torch.bfloat16: "bf16", torch.float64: "f64"}

Gradients = list[tuple[torch.Tensor, torch.Tensor]]
"""Parameters, each with the gradient of this process's part."""


def is_plain(tensor: torch.Tensor) -> bool:
    """Return whether the tensor's own memory holds its elements, so that they can be read as bytes."""
    return tensor.layout == torch.strided and type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__


def plain_parts(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the plain tensors that hold the values of `tensor`. A write to them changes `tensor`."""
    if is_plain(tensor):
        return [tensor.data]
    if tensor.layout != torch.strided:
        return [stored_values(tensor)]
    names = tensor.__tensor_flatten__()[0] if hasattr(tensor, "__tensor_flatten__") else sorted(vars(tensor))
    inner = [value for name in names if isinstance(value := getattr(tensor, name), torch.Tensor)]
    # A subclass without inner tensors only observes the operations on its own memory.
    return [part for value in inner for part in plain_parts(value)] if inner else [tensor.data]


def change_mark(tensor: torch.Tensor | None) -> tuple[int, int] | None:
    """Return a value that changes when the tensor is replaced, or changed in place. It keeps no memory alive."""
    return None if tensor is None else (id(tensor), version_of(tensor))


@dataclass(frozen=True)
class ModelParameters:
    """`parameters[i]` describes `tensors[i]`. `frozen` parameters don't require a gradient and are not exchanged.

    All tensors are on the same device.
    """

    parameters: tuple[Parameter, ...]
    tensors: tuple[nn.Parameter, ...]
    """The parameters as the model and the optimizers have them: DTensors if they are sharded."""
    local: tuple[torch.Tensor, ...]
    """The tensors in the memory of this rank: whole parameters, or aliases of the local shards of sharded ones."""
    frozen: tuple[tuple[str, nn.Parameter], ...] = ()
    worker_ranks: frozenset[int] = frozenset()
    """The ranks of the plan's group. The mesh of a sharded model may include them, as the mesh of HSDP does."""

    @property
    def device(self) -> torch.device:
        return self.local[0].device

    @property
    def sharded(self) -> bool:
        return any(map(is_sharded, self.tensors))

    @property
    def part(self) -> tuple[int, int]:
        """Which part of the model this process has, and the number of parts. A whole model is part 0 of 1."""
        return max((shard_position(tensor) for tensor in self.tensors if is_sharded(tensor)), default=(0, 1))


def flat_view(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat view of a dense tensor, in its memory order. Autograd doesn't see a write to the view."""
    return tensor.data.as_strided((tensor.numel(),), (1,))


def views_like(flat: torch.Tensor, weights: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Divide a flat tensor into consecutive views that have the shapes and the strides of dense `weights`."""
    parts = torch.split(flat, [weight.numel() for weight in weights])
    return [part.as_strided(weight.shape, weight.stride()) for part, weight in zip(parts, weights, strict=True)]


def copy_into_weights(values: Mapping[str, torch.Tensor], parameters: ModelParameters) -> None:
    """Copy flat values into the parameters that have their names."""
    for parameter, weights in zip(parameters.parameters, parameters.local, strict=True):
        if parameter.name in values:
            flat_view(weights).copy_(values[parameter.name])


def gather_over_replica(value: Any, parameters: ModelParameters) -> list[Any]:
    """Return the `value` of each rank of this worker. Collective for these ranks."""
    values = [value]
    for group in _groups_of(parameters):
        gathered: list[Any] = [None] * group.size()
        dist.all_gather_object(gathered, values, group=group)
        values = [each for rank_values in gathered for each in rank_values]
    return values


def sum_over_replica(value: torch.Tensor, parameters: ModelParameters) -> torch.Tensor:
    """Return the sum of `value` over the ranks of this worker. Collective for these ranks. It may overwrite `value`."""
    for group in _groups_of(parameters):
        dist.all_reduce(value := value.to(device_for(group, value.device)), group=group)
    return value.to(parameters.device)


def device_for(group: dist.ProcessGroup | None, preferred: torch.device) -> torch.device:
    """Return a device whose tensors `group` can send. NCCL can't send the gradients that a library has offloaded."""
    return preferred if f"{preferred.type}:" in dist.get_backend_config(group) else torch.device("cuda")


def gather_over_shards(value: Any, model: nn.Module, group: dist.ProcessGroup | None) -> list[Any]:
    """Like `gather_over_replica`, for a model that may not have been read. `group` connects the workers."""
    sharded = (*sharded_parameters(model), *(p for p in all_parameters(model) if _unsharded_shape(p) is not None))
    ranks = dist.get_process_group_ranks(group or dist.group.WORLD) if sharded else ()
    unread = ModelParameters(parameters=(), tensors=sharded, local=(), worker_ranks=frozenset(ranks))
    return gather_over_replica(value, unread)


def shard_of(parameters: ModelParameters) -> tuple[int, int]:
    """Return the position of this process among the ranks of its worker, and the number of these ranks."""
    position, count = 0, 1
    for group in _groups_of(parameters):
        position = position * group.size() + group.rank()
        count = count * group.size()
    return position, count


def is_first_process(rank: int, parameters: ModelParameters) -> bool:
    """Return whether this process, which belongs to worker `rank`, logs the lines that concern the whole run."""
    return rank == 0 and shard_of(parameters)[0] == 0


def _groups_of(parameters: ModelParameters) -> list[dist.ProcessGroup]:
    """Return a process group for each dimension of the model's mesh that stays within this worker."""
    if fragments := [tensor for tensor in parameters.tensors if isinstance(tensor, Fragment)]:
        return [fragments[0].replica]
    meshes = [tensor.device_mesh for tensor in parameters.tensors if is_sharded(tensor)]  # type: ignore[attr-defined]
    groups = max(meshes, key=lambda mesh: mesh.size()).get_all_groups() if meshes else []
    return [g for g in groups if len(parameters.worker_ranks.intersection(dist.get_process_group_ranks(g))) <= 1]


def read_trained(
    model: nn.Module,
    group: dist.ProcessGroup | None,
    trace: ModelTrace | None = None,
    trained: Sequence[nn.Parameter] | None = None,
) -> ModelParameters:
    """Like `read_parameters`, for a model that the workers of `group` train."""
    drop_gathered_weights(model)  # else an evaluation before attach hides the sharded parameters
    adopt_replaced_parameters(model)
    is_split = any(map(is_sharded, all_parameters(model)))
    ranks = dist.get_process_group_ranks(group or dist.group.WORLD) if is_split else ()
    return replace(read_parameters(model, trace=trace, trained=trained), worker_ranks=frozenset(ranks))


def read_parameters(
    model: nn.Module,
    needs_data: bool = True,
    trace: ModelTrace | None = None,
    trained: Sequence[nn.Parameter] | None = None,
) -> ModelParameters:
    """Describe the parameters of a model. Raises ModelError (RX04) if no plan can serve the model.

    Without `needs_data` the model may be on the meta device, as for a prediction. `trace` gives the roles. The
    `trained` parameters are by default the parameters that require gradients.
    """
    _refuse_wrapped(model)
    refuse_repeated_parameters(model)
    named = [(plain_name(name), tensor) for name, tensor in model.named_parameters()]
    ids = set(map(id, (tensor for _, tensor in named if tensor.requires_grad) if trained is None else trained))
    for name, tensor in named:
        _refuse_storage(name, local_shard(tensor), needs_data)
        if id(tensor) in ids:
            _refuse_layout(name, local_shard(tensor))
    for name, buffer in model.named_buffers():
        if is_plain(buffer) and not dense(buffer):
            raise ModelError("RX0408", f"buffer {name} overlaps itself or has gaps in memory", "make it contiguous()")
    _refuse_several_devices([(name, local_shard(tensor)) for name, tensor in named])
    _refuse_sparse_modules(model)
    if not ids:
        raise ModelError("RX0402", "the model has no parameter that requires a gradient", "leave a parameter unfrozen")
    frozen = tuple((name, tensor) for name, tensor in named if id(tensor) not in ids)
    tensors = {name: tensor for name, tensor in named if id(tensor) in ids}
    return replace(describe_parameters(tensors, roles_of(model, trace)), frozen=frozen)


def repeated_parameter_error(model: nn.Module) -> ModelError | None:
    """Return an error if an override of `named_parameters` yields a name or a parameter twice, or else None."""
    seen: set[object] = set()
    for name, parameter in model.named_parameters():
        if not seen.isdisjoint((name, id(parameter))):
            message = f"the model's named_parameters() repeats the name {name} or its parameter"
            return ModelError("RX0457", message, "make it yield each parameter once, under a unique name")
        seen.update((name, id(parameter)))
    return None


def refuse_repeated_parameters(model: nn.Module) -> None:
    if error := repeated_parameter_error(model):
        raise error


def read_tensors(tensors: Mapping[str, Any], roles: Mapping[str, Any]) -> ModelParameters:
    """Like `describe_parameters`, but raises ModelError (RX04) if no plan can serve the tensors."""
    for name, tensor in tensors.items():
        _refuse_storage(name, tensor, needs_data=True)
        _refuse_layout(name, tensor)
    _refuse_several_devices(list(tensors.items()))
    return describe_parameters(tensors, roles)


def describe_parameters(trained: Mapping[str, nn.Parameter], roles: Mapping[str, Any]) -> ModelParameters:
    """Describe tensors, which need not belong to a model. Both arguments are by name."""
    parameters = tuple(_describe(index, name, t, roles[name]) for index, (name, t) in enumerate(trained.items()))
    local = tuple(local_shard(tensor).detach() if is_sharded(tensor) else tensor for tensor in trained.values())
    return ModelParameters(parameters, tuple(trained.values()), local)


def _describe(index: int, name: str, tensor: torch.Tensor, roles: tuple[str, ...]) -> Parameter:
    shape, first = tuple(local_shard(tensor).shape), tensor.first if isinstance(tensor, Fragment) else 0
    return Parameter(index, name, shape, DTYPES[tensor.dtype], _unsharded_shape(tensor), roles, first)


def _unsharded_shape(tensor: torch.Tensor) -> tuple[int, ...] | None:
    if isinstance(tensor, Fragment):
        return tensor.whole_shape
    return tuple(tensor.shape) if is_sharded(tensor) else None


def refuse_other_model(manifest: Manifest, model: ModelParameters) -> None:
    """Raises ModelError (RX0412) if the plan was compiled for a model with other parameters."""
    if manifest.parameters is None:
        return
    expected = [f"{p.name} {p.dtype}{list(p.shape)}" for p in manifest.parameters]
    actual = [f"{p.name} {p.dtype}{list(p.full_shape)}" for p in model.parameters]
    for left, right in zip_longest(expected, actual, fillvalue="nothing"):
        if left != right:
            raise ModelError(
                "RX0412",
                f"the plan was made for another model: it has {left} where this one has {right}",
                "compile it again with this model, or without one",
            )


def _refuse_wrapped(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if wrapper := _wrapper(module):
            where = f"module {name}" if name else "the model"
            message = f"{where} is wrapped by {wrapper}, which exchanges gradients itself"
            raise ModelError("RX0403", message, USE_BARE_MODEL)


def _wrapper(module: nn.Module) -> str | None:
    """Return the name of the class that wraps a module. FSDP2 doesn't count."""
    classes = [c.__name__ for c in type(module).__mro__ if c.__module__.startswith(WRAPPERS)]
    return classes[0] if classes and "FSDPModule" not in classes else None


def _refuse_storage(name: str, tensor: torch.Tensor, needs_data: bool) -> None:
    if isinstance(tensor, nn.parameter.UninitializedParameter):
        raise ModelError("RX0404", f"parameter {name} has no shape yet", "run one forward pass before training begins")
    if tensor.is_meta and not needs_data:
        return
    if tensor.is_meta:
        raise ModelError(
            "RX0404",
            f"parameter {name} has no data yet",
            'give it some first: model.to_empty(device="cpu")',
        )
    if not tensor.is_cpu and tensor.device.type != getattr(torch.accelerator.current_accelerator(), "type", None):
        raise ModelError(
            "RX0405",
            f"parameter {name} is on {tensor.device}, which has no streams for relaxc's copies",
            "train on a CPU, or on the device that torch.accelerator.current_accelerator() names",
        )


def _refuse_several_devices(named: Sequence[tuple[str, torch.Tensor]]) -> None:
    for name, tensor in named[1:]:
        first_name, first = named[0]
        if tensor.device != first.device:
            raise ModelError(
                "RX0405",
                f"parameter {first_name} is on {first.device} and {name} on {tensor.device}",
                "keep the model of one worker on one device",
            )


def _refuse_layout(name: str, tensor: torch.Tensor) -> None:
    if tensor.layout != torch.strided:
        raise ModelError("RX0406", f"parameter {name} is sparse", "use a dense parameter")
    if not is_plain(tensor):
        raise ModelError(
            "RX0463",
            f"the trained parameter {name} has the type {type(tensor).__name__}, whose elements no kernel can read",
            "freeze it, as QLoRA does, or train an ordinary tensor",
        )
    if tensor.dtype not in DTYPES:
        raise ModelError(
            "RX0407",
            f"parameter {name} is {str(tensor.dtype).removeprefix('torch.')}",
            f"use {', '.join(DTYPES.values())}",
        )
    if not dense(tensor):
        raise ModelError("RX0408", f"parameter {name} overlaps itself or has gaps in memory", "make it contiguous()")


def _refuse_sparse_modules(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if getattr(module, "sparse", False) is True and isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
            raise ModelError("RX0406", f"module {name} makes sparse gradients", "create it with sparse=False")


def dense(tensor: torch.Tensor) -> bool:
    """Whether the elements fill a contiguous range of memory, in any order: channels_last is dense."""
    expected = 1
    for stride, size in sorted((s, n) for s, n in zip(tensor.stride(), tensor.shape, strict=True) if n != 1):
        if stride != expected and tensor.numel():
            return False
        expected *= size
    return True
