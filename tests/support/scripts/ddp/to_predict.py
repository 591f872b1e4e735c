"""A script that trains for ever, for `relaxc predict`. The variable HABITS has words that change its loop."""

import atexit
import itertools
import os
import signal
from contextlib import nullcontext
from pathlib import Path

import invented_clock  # noqa: F401
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.utils.checkpoint import checkpoint

HABITS = os.environ.get("HABITS", "").split()
WRAPPERS = []

Path(f"{os.getpid()}.pid").touch()
atexit.register(Path("saved").touch)
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda *_: Path("saved").touch())
if "RANK" in os.environ:
    dist.init_process_group("gloo")


class Model(nn.Module):
    """It has 10,000 trained parameters."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(50, 100, sparse="sparse" in HABITS)
        self.frozen = nn.Linear(100, 100).requires_grad_(False)
        self.head = nn.Linear(100, 50, bias=False)
        if "mask" in HABITS:
            self.register_buffer("mask", torch.ones(500_000, dtype=torch.bool))

    def forward(self, tokens):
        x = self.frozen(self.embed(tokens))
        return (checkpoint(self.head, x, use_reentrant=True) if "checkpoint" in HABITS else self.head(x)).mean()


def with_mesh_dims():
    """Return a model that is sharded over a flat mesh as in torchtitan."""
    from torch.distributed.fsdp import DataParallelMeshDims, fully_shard
    from torch.distributed.tensor import DTensor, Shard, distribute_module

    class OnMesh(nn.Linear):
        def forward(self, tokens):
            return super().forward(DTensor.from_local(tokens.float()[None], mesh, [Shard(0)])).to_local().mean()

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),), mesh_dim_names=("shard",))
    return fully_shard(distribute_module(OnMesh(8, 1000), mesh), mesh=mesh, dp_mesh_dims=DataParallelMeshDims("shard"))


def with_ddp(model):
    model = nn.parallel.DistributedDataParallel(
        model, **{"broadcast_buffers": False} if "own_buffers" in HABITS else {}
    )
    if "in_16_bits" in HABITS:
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif "builtin_hook" in HABITS:
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    elif "subgroup" in HABITS:
        model.register_comm_hook(dist.new_subgroups(1)[0], default_hooks.allreduce_hook)
    elif "powersgd" in HABITS:
        model.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
    return model


class OwnOptimizer(torch.optim.SGD):
    pass


class Muon(torch.optim.SGD):
    pass


def make_model():
    model = Model().to(os.environ.get("DEVICE", "cpu"))
    if "fsdp" in HABITS:
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16 if "in_16_bits" in HABITS else None)
        fully_shard(model.head, mp_policy=policy)
        fully_shard(model, mp_policy=policy)
        if "replaced" in HABITS:  # as `from_pretrained` does with a DistributedConfig
            for module in (model.embed, model.head):
                module.weight = nn.Parameter(module.weight.detach().clone())
    elif "inner_fsdp" in HABITS:
        from torch.distributed.fsdp import fully_shard

        WRAPPERS.append(fully_shard(nn.Sequential(fully_shard(model))))
    elif "fsdp1" in HABITS:
        from torch.distributed.fsdp import FullyShardedDataParallel

        model = FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True)
    elif "mesh_dims" in HABITS:
        return with_mesh_dims()
    elif "replicate" in HABITS:
        from torch.distributed._composable.replicate import replicate

        replicate(model)
    elif "own_spec" in HABITS:
        import relaxc

        model = relaxc.DistributedDataParallel(model, spec="allreduce")
    elif "scripted" in HABITS:
        model.head = torch.jit.script(model.head)
    elif "bypass" in HABITS:
        WRAPPERS.append(nn.parallel.DistributedDataParallel(model))
    elif dist.is_initialized() and "by_hand" not in HABITS:
        model = with_ddp(model)
    return torch.compile(model, backend="aot_eager") if "compile" in HABITS else model


models = [make_model() for _ in range(2 if "two_models" in HABITS else 1)]
parameters = [parameter for model in models for parameter in model.parameters()]
groups = [parameters[:1], parameters[1:]] if "two_optimizers" in HABITS else [parameters]
kind = OwnOptimizer if "own_optimizer" in HABITS else Muon if "muon" in HABITS else torch.optim.SGD
optimizers = [kind(group, lr=0.01) for group in groups]
passes = 3 if "accumulate" in HABITS else 1
for step in range(3) if "short" in HABITS else itertools.count():
    print(f"step {step}")
    if "side_stream" in HABITS and step == 3:
        torch.cuda.synchronize()  # The new stream must not read the weights while the last step writes them.
        torch.cuda.set_stream(torch.cuda.Stream())
    for model, number in itertools.product(models, range(passes)):
        with model.no_sync() if "no_sync" in HABITS and number < passes - 1 else nullcontext():
            model(torch.randint(50, (8,), device=parameters[0].device)).backward()
    for optimizer in [] if "never_steps" in HABITS else optimizers:
        if "by_hand" in HABITS:
            for parameter in filter(lambda parameter: parameter.requires_grad, parameters):
                dist.all_reduce(parameter.grad)
        exec("optimizer.step()", {"__name__": "megatron.core" if "megatron" in HABITS else "", "optimizer": optimizer})
        optimizer.zero_grad()
    if "logs" in HABITS:
        dist.all_reduce(torch.ones(1))
        dist.all_reduce(torch.ones(1), async_op=True)
        if step % 2:
            dist.barrier()
