"""Makes a model data-parallel, as a script does. relaxc takes its options from the variables of `relaxc run`."""

import os

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp._fully_shard import _fully_shard
from torch.nn.parallel import DistributedDataParallel

import relaxc
from benchmarks.gpu.record.models import Model
from benchmarks.gpu.recording import HOSTS
from relaxc.base.run_environment import ATTACH, SHARDS
from relaxc.integrations.fsdp.patch import patch_fully_shard

POWERSGD_RANK = 32


def ddp(model: Model, hook: object = None, state: object = None) -> nn.Module:
    wrapped = DistributedDataParallel(model, init_sync=False)
    if hook is not None:
        wrapped.register_comm_hook(state, hook)
    return wrapped


def mesh_of_hosts() -> DeviceMesh:
    return init_device_mesh("cuda", (HOSTS, dist.get_world_size() // HOSTS), mesh_dim_names=("replicate", "shard"))


def sharded(model: Model, mesh: DeviceMesh | None) -> nn.Module:
    """Shard each transformer block, and then the rest: the embedding and the head."""
    if ATTACH in os.environ:
        patch_fully_shard(_fully_shard)
    for module in (*model.blocks[1:-1], model):
        _fully_shard.fully_shard(module, mesh=mesh)
    return model


def with_shards_host(model: Model) -> nn.Module:
    os.environ[SHARDS] = "host"
    return sharded(model, mesh=None)


WRAPPERS = {
    "alone": lambda model: model,
    "ddp": ddp,
    "fp16_hook": lambda model: ddp(model, fp16_compress_hook),
    "powersgd_hook": lambda model: ddp(model, powerSGD_hook, PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=2)),
    "relaxc": lambda model: relaxc.DistributedDataParallel(model, init_sync=False),
    "fsdp": lambda model: sharded(model, mesh_of_hosts()["shard"]),
    "hsdp": lambda model: sharded(model, mesh_of_hosts()),
    "shards": with_shards_host,
}
