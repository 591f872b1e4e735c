"""Converts the DTensors of a loaded checkpoint from the script's flat mesh to the HSDP mesh of the parameters.

Such tensors come from `distribute_tensor` with the flat mesh, or from files that each rank has saved without
`--shards`.
"""

from typing import Any

import torch
from torch.distributed.tensor import DTensor, Replicate, distribute_tensor

from relaxc.errors import ModelError
from relaxc.integrations.hsdp.meshes import NAMES, HsdpMesh, is_on_hsdp_mesh, ranks_of


def move_state(hsdp: HsdpMesh, state: dict[str, Any], prefix: str = "") -> None:
    """Move the DTensors of `state` whose keys begin with `prefix` to the HSDP mesh, unless they fit it. Collective.

    Raises:
        ModelError: (RX0496) A tensor has another number of shards, or lies on a flat mesh with tensor parallelism.
    """
    for key, value in state.items():
        if not isinstance(value, DTensor) or not str(key).startswith(prefix) or _fits(hsdp, value):
            continue
        if not hsdp.is_on_flat_mesh(value):
            raise ModelError(
                "RX0496",
                f"the loaded tensor {key} lies on a mesh of the shape {tuple(value.device_mesh.shape)}, but --shards "
                f"has made {hsdp.mesh.size(0)} replicas of {hsdp.mesh.size(1)} shards",
                "load it with the --shards with which it was saved, or use torch.distributed.checkpoint",
            )
        state[key] = _moved(hsdp, value)


def _fits(hsdp: HsdpMesh, value: DTensor) -> bool:
    """Whether a tensor has the shards of the HSDP mesh, or belongs to other ranks, as in tensor parallelism."""
    mesh: Any = value.device_mesh
    if is_on_hsdp_mesh(value):
        return bool(mesh.size(mesh.mesh_dim_names.index(NAMES[1])) == hsdp.mesh.size(1))
    return not ranks_of(hsdp.flat) <= ranks_of(mesh)


@torch.no_grad()
def _moved(hsdp: HsdpMesh, value: DTensor) -> torch.Tensor:
    """Gather a tensor over the flat mesh, and shard it again over the HSDP mesh. Collective."""
    part = value.to_local()
    # A mesh from a file names the process groups of the run that has saved it.
    flat = DTensor.from_local(
        part.to(hsdp.device), hsdp.flat, value.placements, shape=value.shape, stride=value.stride()
    )
    moved = distribute_tensor(flat.full_tensor(), hsdp.mesh, [Replicate(), *value.placements], src_data_rank=None)
    return moved.to(part.device)
