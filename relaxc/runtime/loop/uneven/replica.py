"""Averages a number over the ranks of a sharded replica."""

from __future__ import annotations

import torch
import torch.distributed as dist

from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.model.sharded_parameter import is_sharded


def mean_over_replica(number: float, parameters: ModelParameters) -> float:
    """Return the mean of `number` over the ranks of this worker. Collective for these ranks."""
    meshes = [tensor.device_mesh for tensor in parameters.tensors if is_sharded(tensor)]  # type: ignore[attr-defined]
    if not meshes:
        return number
    mesh = max(meshes, key=lambda mesh: mesh.size())
    total = torch.tensor([number], dtype=torch.float64, device=parameters.device)
    for dimension in range(mesh.ndim):
        dist.all_reduce(total, group=mesh.get_group(dimension))
    return float(total.item() / mesh.size())
