"""Checks that each worker of a plan is a whole replica of a sharded model, and that the plan can serve it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import nn

from relaxc.errors import ExchangeError, ModelError
from relaxc.kinds import ExchangeKind
from relaxc.manifest import Manifest, ProgramPlan
from relaxc.protocol.topology.registry import has_dynamic_pairs
from relaxc.protocol.topology.topology import from_plain
from relaxc.runtime.membership.replica import Replica
from relaxc.runtime.model.parameters import ModelParameters
from relaxc.runtime.model.sharded_parameter import fsdp_groups, has_replicas, is_sharded, part_of, uses_fsdp
from relaxc.runtime.setup.arguments import AttachOptions

PASS_REPLICAS = 'give all calls of fully_shard the same replicas, and with attach pass group=mesh["replicate"]'


def process_group(group: Any) -> dist.ProcessGroup | None:
    """The process group of `group`, which may be a DeviceMesh of one dimension.

    Raises ExchangeError (RX0607) for a mesh with more dimensions.
    """
    if not hasattr(group, "get_group"):
        return group  # type: ignore[no-any-return]
    if group.ndim != 1:
        raise ExchangeError(
            "RX0607", f"`group` is a mesh with {group.ndim} dimensions, {', '.join(group.mesh_dim_names or ())}",
            'pass the dimension of the replicas, such as group=mesh["replicate"]',
        )  # fmt: skip
    return group.get_group()  # type: ignore[no-any-return]


def check_sharding(manifest: Manifest, model: nn.Module, parameters: ModelParameters, options: AttachOptions) -> None:
    """Raises ModelError if the model is sharded in a way that the plan or the run can't serve.

    RX0403: the ranks of a replica are several workers, or FSDP doesn't average all gradients over them. RX0426: the
    plan uses norms. RX0427: it is asynchronous. RX0428: the model is not sharded over the ranks of the member.
    """
    named = [(p.name, t) for p, t in zip(parameters.parameters, parameters.tensors, strict=True)]
    sharded = [(name, tensor) for name, tensor in named if is_sharded(tensor)]
    if options.membership is not None:
        _check_member(options.membership.replica, model, [tensor for _, tensor in sharded])
    if not sharded:
        return
    groups, other_workers = fsdp_groups(model), parameters.worker_ranks - {dist.get_rank()}
    for name, tensor in sharded:
        if not has_replicas(groups.get(id(tensor)), parameters.worker_ranks):
            _check_ranks(name, tensor, other_workers)
    if len(sharded) < len(named) and uses_fsdp(model):
        name = next(name for name, tensor in named if not is_sharded(tensor))
        raise ModelError(
            "RX0403", f"parameter {name} is not sharded and others are, so its gradient would not be averaged over the "
            "ranks of a replica",
            "call fully_shard(model) on the whole model, after its layers, and don't let it ignore a trained parameter",
        )  # fmt: skip
    for program in (body.program for body in manifest.bodies if body.program is not None):
        _check_program(program, sharded[0][0])


def _check_member(replica: Replica, model: nn.Module, sharded: Sequence[Any]) -> None:
    """Raises ModelError (RX0428) unless FSDP averages the gradients over exactly the processes of this member."""
    if sharded and not replica.is_sharded:
        raise ModelError(
            "RX0428", "the model is sharded, and the membership takes each process for a whole worker",
            "call relaxc.membership(..., sharded=True), and start each replica with a torchrun of its own",
        )  # fmt: skip
    meshes = {tuple(tensor.device_mesh.shape) for tensor in sharded}
    if (sharded or replica.shards > 1) and not (uses_fsdp(model) and meshes == {(replica.shards,)}):
        raise ModelError(
            "RX0428", f"this member has {replica.shards} ranks, and the model is not sharded over them by FSDP2 alone",
            "call fully_shard with a mesh of one dimension that has all ranks, without tensor parallelism",
        )  # fmt: skip


def _check_program(program: ProgramPlan, name: str) -> None:
    if any(kernel.computes_norm for kernel in program.fused_kernels):
        raise ModelError(
            "RX0426", f"the spec uses the norm of each parameter, and this worker has only a part of {name}",
            "use a spec without norm(), or clip with torch.nn.utils.clip_grad_norm_",
        )  # fmt: skip
    topologies = [t.exchange.topology for t in program.transfers if t.exchange.kind == ExchangeKind.MIX]
    if any(t.asynchronous for t in program.transfers) or any(has_dynamic_pairs(from_plain(t)) for t in topologies):
        raise ModelError(
            "RX0427", "the spec applies results whenever they arrive, which would be in different iterations on the "
            "ranks of a sharded replica",
            "use a synchronous spec, such as `relax updates { every = 10, delay = 1 }`",
        )  # fmt: skip


def _check_ranks(name: str, tensor: Any, other_workers: frozenset[int]) -> None:
    """Raises ModelError (RX0403) if another worker of the plan has a part or copy of the same replica's tensor."""
    rank, mesh = dist.get_rank(), tensor.device_mesh
    shared = other_workers.intersection(mesh.mesh.flatten().tolist())
    if not shared:
        return
    ranks = f"ranks {min(rank, *shared)} and {max(rank, min(shared))}"
    raise ModelError(
        "RX0403", f"parameter {name} is spread over {ranks}, which are two workers of this group", PASS_REPLICAS
    )


def part_facts(parameters: ModelParameters) -> list[str]:
    """The part of each sharded parameter that this worker has, in words. All workers of a group must have the same
    parts."""
    named = zip(parameters.parameters, parameters.tensors, strict=True)
    parts = [(f"{p.name} {list(t.shape)}", *part_of(t)) for p, t in named if is_sharded(t)]
    return [f"part {number + 1} of {count} of {name}" for name, number, count in parts]
