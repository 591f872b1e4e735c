"""Collective calls among the ranks of a sharded replica."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.model.sharded_parameter import is_sharded


def mean_over_replica(number: float, parameters: ModelParameters) -> float:
    """Return the mean of `number` over the ranks of this worker. Collective for these ranks."""
    if (mesh := _mesh_of(parameters)) is None:
        return number
    total = torch.tensor([number], dtype=torch.float64, device=parameters.device)
    for dimension in range(mesh.ndim):
        dist.all_reduce(total, group=mesh.get_group(dimension))
    return float(total.item() / mesh.size())


def gather_over_replica(value: Any, parameters: ModelParameters) -> list[Any]:
    """Return the `value` of each rank of this worker. Collective for these ranks."""
    mesh, values = _mesh_of(parameters), [value]
    for dimension in range(0 if mesh is None else mesh.ndim):
        gathered: list[Any] = [None] * mesh.size(dimension)
        dist.all_gather_object(gathered, values, group=mesh.get_group(dimension))
        values = [each for of_rank in gathered for each in of_rank]
    return values


def shard_of(parameters: ModelParameters) -> tuple[int, int]:
    """Return the position of this process among the ranks of its worker, and the number of these ranks."""
    mesh = _mesh_of(parameters)
    return (0, 1) if mesh is None else (mesh.mesh.flatten().tolist().index(dist.get_rank()), mesh.size())


def _mesh_of(parameters: ModelParameters) -> Any:
    """The DeviceMesh of all ranks of this worker, or None if the model is not sharded."""
    meshes = [tensor.device_mesh for tensor in parameters.tensors if is_sharded(tensor)]  # type: ignore[attr-defined]
    return max(meshes, key=lambda mesh: mesh.size(), default=None)
