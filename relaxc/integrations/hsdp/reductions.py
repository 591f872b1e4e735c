"""Keeps `--shards` from changing FSDP's gradients.

FSDP chooses its reduction by the size of the mesh, so `--shards` can lead it onto a faulty path that the script avoids:

    torch   case                                       fault
    2.15    a divide factor, forced SUM, one shard     FSDP divides twice
    any     a divide factor without forced SUM         Gloo raises an error, and NCCL may give zeros for bf16
"""

from functools import partial
from typing import Any

import torch
from torch import nn

from relaxc.base.torch_compat.callbacks import wrap_method
from relaxc.base.torch_compat.sharded_parameter import fsdp_groups
from relaxc.errors import ModelError
from relaxc.integrations.hsdp.meshes import is_on_hsdp_mesh


def fix_reductions(model: nn.Module) -> None:
    """Choose each reduction on a mesh of `--shards` right before it runs, since the script may set a factor late."""
    for group in set(fsdp_groups(model).values()):
        if is_on_hsdp_mesh(group.fsdp_params[0].sharded_param) and group.mesh_info.replicate_mesh_size > 1:
            wrap_method(group, "post_backward", partial(_choose_reduction, group))


def _choose_reduction(group: Any) -> None:
    """Pick a reduce op that applies the divide factor once. Raises ModelError (RX0490) if there is none."""
    has_one_shard = getattr(group.mesh_info, "shard_mesh_size", 1) == 1
    if (factor := group.gradient_divide_factor) is not None:
        group.force_sum_reduction_for_comms = not has_one_shard
        first = group.fsdp_params[0]
        dtype = first.mp_policy.reduce_dtype or first.mp_policy.param_dtype or first.sharded_param.dtype
        needs_sums = dtype not in (torch.float32, torch.bfloat16)
        if has_one_shard and needs_sums and factor != 1 and torch.__version__ < "2.16":
            message = f"with --shards, a module has one shard, so torch would apply its divide factor twice in {dtype}"
            raise ModelError("RX0490", message, "set its reduce_dtype to float32 or bfloat16, or use torch 2.16")
