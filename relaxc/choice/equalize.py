"""Makes the replicas of a model equal again, over the script's own process group and without a plan.

DDP and FSDP2 only average gradients. So replicas whose weights or optimizers differ would drift apart without an error.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Any
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_map_only

from relaxc.choice.model import ChosenModel
from relaxc.choice.replicas import Replicas
from relaxc.training.comm.collectives import checksum
from relaxc.training.model.parameters import dense, flat_view, is_plain, local_part, plain_parts
from relaxc.training.model.places import buffer_places
from relaxc.training.model.sharded_parameter import drop_gathered_weights
from relaxc.training.model.training_objects import NUMBER, parameters_of, update_group
from relaxc.training.state.sharding import is_unwrapped, unwrap, wrap

NOT_OWNED, NO_STATE = -2, -1
"""The layouts of a parameter that is not in this rank's optimizer, and of a parameter without a state."""


def make_equal_if_different(model: ChosenModel) -> bool:
    """Average the weights and the optimizer states of the replicas if they differ. Collective.

    Return whether they were averaged. Under DDP the states differ after join(), after a step that one rank has skipped,
    and after a resume from local steps. A model whose optimizer may shard its states is left as it is.
    """
    training = model.training()
    states = [each.state.get(weight, {}) for each in training.optimizers for weight in model.weights]
    tensors = [*model.weights, *(value for state in states for value in state.values() if torch.is_tensor(value))]
    if Replicas(model.group, model.device).are_equal(list(map(local_part, tensors))) or _may_shard_states(model):
        return False
    make_equal(model.module, training.optimizers, training.scaler, model.group)
    return True


def _may_shard_states(model: ChosenModel) -> bool:
    """Whether the model's optimizer may shard its states over the ranks. Collective.

    This is assumed if the optimizer is not torch's, the weights are equal, and the script doesn't use join().
    Each rank of such an optimizer may hold the states of other elements, which an average would mix up.
    """
    are_from_torch = all(type(each).__module__.startswith("torch.optim.") for each in model.training().optimizers)
    of_ranks, checksums = Replicas(model.group, model.device).gather([are_from_torch, int(checksum(model.weights))])
    return not (all(of_ranks) or model.uses_join) and len(set(checksums)) == 1


@torch.inference_mode(False)  # training can't write to tensors of inference mode
def make_equal(
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    scaler: Any,
    group: dist.ProcessGroup | None,
    is_behind: bool = False,
) -> None:
    """Give all ranks the same weights, buffers, optimizers and loss scale. Collective.

    Floating-point tensors are averaged. Step counters, quantized states, integer buffers, the optimizers' settings and
    the scaler's state are copied from rank 0, and a state that only some ranks have is copied from the first of them.
    Tensors that are equal already are neither sent nor written. A rank with a value that isn't finite is left out of
    the average, unless all ranks have such values.

    Args:
        model: The bare model. `fully_shard` may have sharded it.
        optimizers: Its optimizers. Partitioned states, as in ZeroRedundancyOptimizer, stay as they are.
        scaler: The GradScaler, or None.
        group: The script's group. For a sharded model it connects the ranks that have the same part.
        is_behind: Whether this rank has missed steps. It is then left out like a rank whose values aren't finite.
    """
    drop_gathered_weights(model)
    replicas = Replicas(group, local_part(next(model.parameters())).device)
    optimizers = optimizers[: min(replicas.gather([len(optimizers)])[0])]  # One rank alone may have a further one.
    with torch.no_grad():
        averaged: list[torch.Tensor] = []
        copied: list[torch.Tensor] = []
        for tensor in (*model.parameters(), *_comparable_buffers(model, replicas)):
            (averaged if _has_mean(tensor) else copied).append(tensor)
        for state in _comparable_states(model, optimizers, replicas):
            is_quantized = any(t.dim() and not _has_mean(t) for t in _tensors_in(state))
            for key, value in state.items():
                for tensor in _tensors_in(value):
                    (averaged if key != "step" and _has_mean(tensor) and not is_quantized else copied).append(tensor)
        _merge(averaged, copied, replicas, is_behind)
        _copy_settings(optimizers, scaler, replicas, replicas.gather([is_behind])[0].index(False))


def _comparable_buffers(model: nn.Module, replicas: Replicas) -> list[torch.Tensor]:
    """Return the persistent buffers that have the same shape on all ranks. The other buffers are caches."""
    buffers = [getattr(module, key) for _, (module, key) in buffer_places(model)]
    layouts = replicas.gather(list(map(_layout, buffers)))
    return _tensors_in([buffer for buffer, each in zip(buffers, layouts, strict=True) if len(set(each)) == 1])


def _comparable_states(model: nn.Module, optimizers: Sequence[Optimizer], replicas: Replicas) -> list[dict[str, Any]]:
    """Return the states that have the same layout on all ranks. Copy each other state from the first rank with one."""
    comparable = []
    parameters = list(model.parameters())
    for optimizer in optimizers:
        owned, states = set(map(id, parameters_of(optimizer))), optimizer.state
        own = [
            NOT_OWNED if id(p) not in owned else _layout(states[p]) if states.get(p) else NO_STATE for p in parameters
        ]
        for parameter, layouts in zip(parameters, replicas.gather(own), strict=True):
            if min(layouts) == NOT_OWNED or max(layouts) == NO_STATE:
                continue
            if len(set(layouts)) == 1:
                comparable.append(states[parameter])
            else:
                donor = next(rank for rank, layout in enumerate(layouts) if layout != NO_STATE)
                states[parameter] = _state_of(donor, states.get(parameter, {}), parameter, replicas)
    return comparable


def _state_of(donor: int, own: dict[str, Any], parameter: nn.Parameter, replicas: Replicas) -> dict[str, Any]:
    """Return the state of `parameter` on rank `donor`. It travels in host memory, since the ranks' devices differ."""
    on_host = {key for key, value in own.items() if all(tensor.is_cpu for tensor in _tensors_in(value))}
    on_host, state = replicas.value_of(donor, (on_host, _moved(tree_map(unwrap, own), torch.device("cpu"))))
    if replicas.rank == donor:
        return own
    state = {key: value if key in on_host else _moved(value, parameter.device) for key, value in state.items()}
    return dict(tree_map(lambda value: wrap(parameter, value), state, is_leaf=is_unwrapped))


def _merge(
    averaged: Sequence[torch.Tensor], copied: Sequence[torch.Tensor], replicas: Replicas, is_behind: bool
) -> None:
    """Average or copy the tensors that differ, from the ranks whose values are finite and, if possible, up to date."""
    differs = replicas.differences([*averaged, *copied])
    if not any(differs):
        return
    to_average = _flat(list(compress(averaged, differs)))
    to_copy = _flat(list(compress(copied, differs[len(averaged) :])))
    is_finite = all(torch.stack(flat.aminmax()).isfinite().all() for flat in to_average)
    (flaws,) = replicas.gather([is_behind if is_finite else 2])
    healthy = [rank for rank, flaw in enumerate(flaws) if flaw == min(flaws)]
    replicas.average(to_average, healthy)
    replicas.copy_from(healthy[0], to_copy)


def _copy_settings(optimizers: Sequence[Optimizer], scaler: Any, replicas: Replicas, donor: int) -> None:
    """Give all ranks the numbers in the parameter groups of rank `donor`, and the state of its scaler."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    own = [{key: value for key, value in group.items() if isinstance(value, NUMBER | tuple)} for group in groups]
    scaler_state = {} if scaler is None else scaler.state_dict()
    settings, first_state = replicas.value_of(donor, (_moved(own, torch.device("cpu")), scaler_state))
    for group, numbers in zip(groups, settings, strict=False):
        update_group(group, numbers)
    if first_state != scaler_state:
        scaler.load_state_dict(first_state)


def _layout(value: Any) -> int:
    """Return a checksum of everything in a nested value, except for the elements of its tensors."""
    leaves, structure = tree_flatten(value)
    described = [
        [(t.dtype, t.shape, t.stride()) for t in plain_parts(leaf)] if isinstance(leaf, torch.Tensor) else leaf
        for leaf in leaves
    ]
    return crc32(repr((structure, described)).encode())


def _has_mean(tensor: torch.Tensor) -> bool:
    local = local_part(tensor)
    return is_plain(local) and (local.is_floating_point() or local.is_complex()) and local.element_size() > 1


def _tensors_in(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _moved(value: Any, device: torch.device) -> Any:
    return tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), value)


def _flat(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return flat real views of the memory of `tensors`. A tensor with gaps first gets contiguous memory."""
    for tensor in tensors:
        if is_plain(tensor) and not dense(tensor):
            tensor.data = tensor.contiguous()
    flats = (flat_view(part) for tensor in tensors for part in plain_parts(tensor) if part.numel())
    return [torch.view_as_real(flat).view(-1) if flat.is_complex() else flat for flat in flats]
