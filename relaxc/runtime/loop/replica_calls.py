"""Collective calls among the ranks of a sharded replica."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.model.sharded_parameter import is_sharded


def mean_over_replica(number: float, parameters: ModelParameters) -> float:
    """Return the mean of `number` over the ranks of this worker. Collective for these ranks."""
    if not (groups := _groups_of(parameters)):
        return number
    total = torch.tensor([number], dtype=torch.float64, device=parameters.device)
    for group in groups:
        dist.all_reduce(total, group=group)
    return float(total.item() / shard_of(parameters)[1])


def gather_over_replica(value: Any, parameters: ModelParameters) -> list[Any]:
    """Return the `value` of each rank of this worker. Collective for these ranks."""
    values = [value]
    for group in _groups_of(parameters):
        gathered: list[Any] = [None] * group.size()
        dist.all_gather_object(gathered, values, group=group)
        values = [each for of_rank in gathered for each in of_rank]
    return values


def shard_of(parameters: ModelParameters) -> tuple[int, int]:
    """Return the position of this process among the ranks of its worker, and the number of these ranks."""
    position, count = 0, 1
    for group in _groups_of(parameters):
        position, count = position * group.size() + group.rank(), count * group.size()
    return position, count


def _groups_of(parameters: ModelParameters) -> list[dist.ProcessGroup]:
    """Return a process group for each dimension of the model's mesh that stays within this worker."""
    meshes = [tensor.device_mesh for tensor in parameters.tensors if is_sharded(tensor)]  # type: ignore[attr-defined]
    groups = max(meshes, key=lambda mesh: mesh.size()).get_all_groups() if meshes else []
    return [g for g in groups if len(parameters.worker_ranks.intersection(dist.get_process_group_ranks(g))) <= 1]
