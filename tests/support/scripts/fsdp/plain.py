"""Loops that were written for `fully_shard` and `replicate`, and know nothing of relaxc: plain.py CASE...

Rank 0 prints one line of JSON for each case.
"""

import copy
import hashlib
import json
import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed._composable import replicate, replicate_with_fsdp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import (
    DataParallelMeshDims,
    FSDPModule,
    MixedPrecisionPolicy,
    fully_shard,
    register_fsdp_forward_method,
)
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor, Shard, distribute_module, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

dist.init_process_group("gloo")
RANK = dist.get_rank()
HSDP = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))


class Net(nn.Module):
    def __init__(self, width=17):
        super().__init__()
        self.embed, self.hidden, self.head = nn.Linear(6, width), nn.Linear(width, width), nn.Linear(width, 3)
        self.norm, self.frozen = nn.LayerNorm(width), nn.LayerNorm(width).requires_grad_(False)

    def forward(self, x, with_head=True):
        y = self.norm(self.frozen(self.hidden(self.embed(x).tanh())).tanh())
        return self.head(y) if with_head else y

    def predict(self, x):
        return self.forward(x)


def make(mesh=HSDP, before=None, width=17, shard=fully_shard, **options):
    torch.manual_seed(0)
    model = Net(width)
    if before:
        before(model)
    for module in (model.embed, model.hidden, model.frozen, model.head, model):
        shard(module, mesh=mesh, **options)
    return model


def freeze_root(model):
    """Leave the outermost unit without a trained parameter, as LoRA does."""
    model.norm.requires_grad_(False)


def batch(step, rank=RANK):
    return torch.randn(8, 6, generator=torch.Generator().manual_seed(4 * step + rank))


def loss_of(model, x):
    return (model(x).float() - x[:, :3].sin()).square().mean()


def ordinary(model, step):
    loss_of(model, batch(step)).backward()


def train(model, passes=ordinary, steps=range(3), optimizer=None):
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in steps:
        optimizer.zero_grad()
        passes(model, step)
        optimizer.step()
    return model


def weights(model):
    return torch.cat(
        [(p.full_tensor() if isinstance(p, DTensor) else p).flatten() for p in model.state_dict().values()]
    )


def of_all_ranks(value):
    values = [None] * 4
    dist.all_gather_object(values, value)
    return values


def report(model):
    values = weights(model)
    return {
        "bits": of_all_ranks(hashlib.sha256(values.numpy().tobytes()).hexdigest()),
        "weights": values[::7].tolist(),
        "exchanges": model.relaxed.stats()["iterations"] if hasattr(model, "relaxed") else None,
    }


def accumulating(flag):
    def passes(model, step):
        for part in range(2):
            if flag:
                getattr(model, flag)(part == 1)
            ordinary(model, 2 * step + part)

    return passes


def divide():
    model = make()
    for module in (module for module in model.modules() if isinstance(module, FSDPModule)):
        module.set_gradient_divide_factor(1.0)
        module.set_force_sum_reduction_for_comms(True)  # Gloo can't multiply
    return train(model, optimizer=torch.optim.SGD(model.parameters(), lr=0.01))


def clipped(model, step):
    ordinary(model, step)
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def spike():
    """One batch gives the first shard a NaN gradient, and the second shard a huge one. The loop skips such steps."""
    torch.manual_seed(0)
    model, skipped = fully_shard(nn.Linear(4, 2), mesh=HSDP), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(24):
        optimizer.zero_grad()
        targets = torch.tensor([[torch.nan, -9999] if (RANK, step) == (2, 3) else [0.0, 0.0]])
        nn.functional.mse_loss(model(torch.ones(1, 4)), targets).backward()
        if nn.utils.get_total_norm([weight.grad for weight in model.parameters()]).full_tensor().isfinite():
            optimizer.step()
        else:
            skipped += 1
    return {"largest": of_all_ranks(float(weights(model).abs().max())), "skipped": of_all_ranks(skipped)}


def meta():
    with torch.device("meta"):
        model = make()
    model.to_empty(device="cpu")
    for number, parameter in enumerate(model.parameters()):
        part = parameter.detach().to_local()
        part.copy_(torch.linspace(-0.3, 0.3 + number / 20, part.numel()).view_as(part))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with torch.no_grad():
        model(batch(9))  # leaves the gathered weights of the outermost module
    return train(model, optimizer=optimizer)


def chunked(model, step):
    """Run the backward passes of the last layer first, as the loss of torchtitan does."""
    hidden = model(batch(step), with_head=False)
    detached = hidden.detach().requires_grad_()
    for number, chunk in enumerate(detached.chunk(2)):
        model.head.set_requires_gradient_sync(number == 1)
        model.head(chunk).square().mean().backward()
    hidden.backward(detached.grad)


def closure():
    model = make()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(3):
        optimizer.step(lambda step=step: (optimizer.zero_grad(), ordinary(model, step)))
    return model


def method():
    """Train through a method other than `forward`, with an evaluation before each step."""

    def passes(model, step):
        with torch.no_grad():
            model(batch(99))
        loss_of(model.predict, batch(step)).backward()

    register_fsdp_forward_method(model := make(), "predict")
    return train(model, passes)


def layers():
    """Shard each layer, but not the model."""
    torch.manual_seed(0)
    for layer in (model := Net()).children():
        fully_shard(layer, mesh=HSDP)
    return train(model)


def unfrozen():
    """Begin to train a parameter in the second step."""

    def passes(model, step):
        model.hidden.bias.requires_grad_(step > 0)
        ordinary(model, step)

    return train(make(), passes)


def teacher():
    """Train against a second model, which has no optimizer and keeps its gathered weights."""
    other, gathers = make(reshard_after_forward=False), []
    other.head.register_forward_pre_hook(lambda head, _: gathers.append(isinstance(head.weight, DTensor)), prepend=True)
    model = train(make(), lambda model, step: (other(batch(step)), ordinary(model, step)))
    return {**report(model), "gathers": gathers}


def compiled():
    model = make()
    train(torch.compile(model, backend="eager"))
    return model


def tensor_parallel(names=("replicate", "shard", "tp")):
    mesh = init_device_mesh("cpu", (2, 1, 2) if len(names) == 3 else (2, 2), mesh_dim_names=names)
    styles = {"embed": ColwiseParallel(), "hidden": RowwiseParallel()}
    model = make(mesh[names[:-1]], lambda model: parallelize_module(model, mesh["tp"], styles), width=16)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
    return train(model, lambda model, step: loss_of(model, batch(step, RANK // 2)).backward(), optimizer=optimizer)


def named_dimensions(replicas="replicate"):
    def passes(model, step):
        x = DTensor.from_local(batch(step), HSDP, [Shard(0), Shard(0)])
        model(x).to_local().square().mean().backward()

    dimensions = DataParallelMeshDims(shard="shard", replicate=replicas)
    return train(make(before=lambda model: distribute_module(model, HSDP), dp_mesh_dims=dimensions), passes)


def evaluations():
    """Train with evaluations and checkpoints, and without them."""
    losses = []

    def passes(model, step):
        with torch.no_grad():
            losses.append(loss_of(model.eval(), batch(99, rank=0)).item())
        model.train().unshard(async_op=True)  # as scripts do that prefetch
        ordinary(model, step)

    model = train(make(), passes, range(6))
    return {"with": report(model), "without": report(train(make(), steps=range(6))), "losses": of_all_ranks(losses)}


def checkpoint():
    """Save, and load into the same model and into a new one. Return the losses on a batch at these points."""

    def evaluate(model):
        with torch.no_grad():
            return loss_of(model, batch(99, rank=0)).item()

    def state_of(model, optimizer):
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    def moments(state):
        by_name = sorted(state["optimizer"]["state"].items())  # A parameter with a delay gets its state later.
        tensors = [s[key].to_local() for _, s in by_name for key in ("exp_avg", "exp_avg_sq")]
        return of_all_ranks(torch.cat([tensor.flatten() for tensor in tensors]).tolist())

    models = [make(), make()]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=0.01) for model in models]
    train(models[0], steps=range(10), optimizer=optimizers[0])
    dcp.save(state := state_of(models[0], optimizers[0]), checkpoint_id="checkpoint")
    found = {"saved": evaluate(models[0]), "loaded": [], "next": [], "moments": []}
    saved = moments(state)
    train(models[0], lambda model, step: (-loss_of(model, batch(step))).backward(), range(8), optimizers[0])
    for model, optimizer in zip(models, optimizers, strict=True):
        dcp.load(state := state_of(model, optimizer), checkpoint_id="checkpoint")
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        found["moments"].append(moments(state) == 2 * saved[:2])
        found["loaded"].append(evaluate(model))
        found["next"].append(evaluate(train(model, steps=range(10, 14), optimizer=optimizer)))
    return found


def has_autotuned_plan(model):
    from relaxc.integrations.ddp.wrapper import model_of
    from relaxc.integrations.fsdp.patch import _autotuned

    if model in _autotuned:
        return _autotuned[model].candidate is not None
    return model_of(replicate.state(model)._ddp).is_attached


def until_switch(model):
    """Train until the autotuner has picked a plan, and then for 8 more steps. Evaluate all the time."""
    optimizer, losses, plans = torch.optim.AdamW(model.parameters(), lr=1e-4), [], []
    while len(plans) < 8 or plans[-8] == plans[0]:
        train(model, steps=[len(plans)], optimizer=optimizer)
        plans.append(has_autotuned_plan(model))
        with torch.no_grad():
            losses.append(loss_of(model, batch(99, rank=0)).item())
    return {"bits": report(model)["bits"], "losses": losses, "plans": of_all_ranks(plans)}


def with_own_all_reduce():
    """Shard within each host, and average between the hosts with a hook."""
    model = make(HSDP["shard"])
    for module in (model.embed, model.hidden, model.head, model):
        module.set_all_reduce_hook(lambda gradients: dist.all_reduce(gradients, group=HSDP.get_group("replicate")))
    return train(model)


def unfinished():
    model = make()
    return train(model, lambda model, step: model.head(model(batch(step), with_head=False).detach()).sum().backward())


def penalized(order):
    """Add a penalty on the sharded weights, which autograd reaches before FSDP, after it, or in a pass of its own."""
    model = make(before=lambda model: model.register_parameter("unused", nn.Parameter(torch.ones(4))))
    sharded = list(model.parameters())

    def penalty():
        return 0.1 * sum(weight.square().sum() for weight in sharded).full_tensor()

    def passes(model, step):
        if order == "first":
            (penalty() + loss_of(model, batch(step))).backward()
        elif order == "last":
            (loss_of(model, batch(step)) + loss_of(model, batch(step + 9)) + penalty()).backward()
        else:
            ordinary(model, step)
            penalty().backward()

    return train(model, passes, optimizer=torch.optim.SGD(sharded, lr=0.1))


def link_bytes():
    dist.barrier()
    rows = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
    return sum(int(row[9]) for row in rows if row[0] != "lo")


def pipeline():
    """Train 2 stages in each replica. Also return the bytes that leave this host in the last 10 steps."""
    mesh = init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("replicate", "shard", "stage"))
    replica, index = divmod(RANK, 2)
    torch.manual_seed(index)
    model = nn.Sequential(nn.Linear(6, 700), nn.Tanh(), nn.Linear(700, 700), nn.Tanh(), nn.Linear(700, 6))
    fully_shard(model[2], mesh=mesh["replicate", "shard"])
    fully_shard(model, mesh=mesh["replicate", "shard"])
    stage = PipelineStage(model, index, 2, torch.device("cpu"), group=mesh.get_group("stage"))
    schedule, optimizer = Schedule1F1B(stage, 2, nn.functional.mse_loss), torch.optim.AdamW(model.parameters())

    def passes(_model, step):
        x = batch(step, replica)
        schedule.step(target=x.sin()) if index else schedule.step(x)

    train(model, passes, range(2), optimizer)
    before = link_bytes()
    train(model, passes, range(2, 12), optimizer)
    return {"sent": link_bytes() - before, **report(model), "weights": []}


# --- scripts that believe that their shards span all ranks


def own_seeds(on_meta=False):
    """Initialize with the seed of the rank. A frozen teacher and an average, which never runs, are copies."""
    torch.manual_seed(RANK)
    with torch.device("meta" if on_meta else "cpu"):
        model = Net()
    teacher, average = (fully_shard(copy.deepcopy(model).requires_grad_(False)) for _ in range(2))
    fully_shard(model)
    if on_meta:
        for parameter in model.to_empty(device="cpu").parameters():
            parameter.detach().to_local().normal_(std=0.3)
        for other in (teacher, average):
            other.to_empty(device="cpu").load_state_dict(model.state_dict())
    clones = [parameter.detach().clone() for parameter in model.parameters()]
    with torch.no_grad():
        distance = (model(batch(0)) - teacher(batch(0))).abs().max().item()
    model.reshard()
    return {
        "distances": of_all_ranks(distance),
        "average": report(average)["bits"],
        "clones": of_all_ranks(sum(clone.full_tensor().sum().item() for clone in clones)),
        **report(train(model)),
    }


def with_noise(steps):
    def passes(model, step):
        if step in steps:
            model.head.weight.detach().to_local().add_(torch.randn(()), alpha=0.01)
        ordinary(model, step)

    model = make(None)
    torch.manual_seed(RANK)
    return train(model, passes, range(8))


def own_norm(group_of):
    """Sum the squares of the local gradients over a group."""
    ratios = []

    def passes(model, step):
        loss_of(model, batch(step)).backward()
        trained = [p for p in model.parameters() if p.requires_grad]
        squares = torch.tensor(sum(p.grad.to_local().norm().item() ** 2 for p in trained))
        dist.all_reduce(squares, group=group_of(model.head.weight.device_mesh))
        ratios.append(squares.item() / sum(p.grad.full_tensor().square().sum().item() for p in trained))

    train(make(mesh=init_device_mesh("cpu", (4,), mesh_dim_names=("dp",))), passes)
    return {"ratios": ratios}


def compiled_step():
    optimizer = torch.optim.AdamW((model := make(None, width=4)).head.parameters())
    optimizer.step = torch.compile(optimizer.step, backend="eager")
    return train(torch.compile(model, backend="eager"), clipped, range(2), optimizer)


def distributed(load):
    """Put whole weights on the script's mesh, as the loaders of large models do."""
    mesh = init_device_mesh("cpu", (4,))
    torch.manual_seed(0)
    state = {name: distribute_tensor(value, mesh, [Shard(0)]) for name, value in Net().state_dict().items()}
    with torch.device("meta"):
        model = make(mesh)
    model.load_state_dict(state, assign=True)
    if not load:
        model.head.weight = nn.Parameter(state["head.weight"])
    return train(model)


class HeldWriter(dcp.FileSystemWriter):
    """Rank 0 writes only after `resume`. Meanwhile the other ranks wait for it in a call over the default group."""

    started, resume = threading.Event(), threading.Event()

    def write_data(self, plan, planner):
        self.started.set()
        if RANK == 0:
            self.resume.wait()
        return super().write_data(plan, planner)


def during_async_save():
    model = make(None)
    train(model, steps=range(1), optimizer=(optimizer := torch.optim.AdamW(model.parameters(), lr=0.01)))
    saving = dcp.async_save(model.state_dict(), storage_writer=HeldWriter("saved"))
    HeldWriter.started.wait()
    try:
        train(model, steps=range(1, 3), optimizer=optimizer)
    finally:
        HeldWriter.resume.set()
    saving.result()
    return model


def files_of_ranks(resumes):
    """Save a file on each rank after two steps, or resume from these files. The folder is in the environment."""
    model, file = make(None), f"{os.environ['FILES_OF_RANKS']}/{RANK}.pt"
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if resumes:
        for target, state in zip((model, optimizer), torch.load(file, weights_only=False), strict=True):
            target.load_state_dict(state)
    else:
        train(model, steps=range(2), optimizer=optimizer)
        torch.save((model.state_dict(), optimizer.state_dict()), file)
    return train(model, steps=range(2, 4), optimizer=optimizer)


BF16 = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
CASES = {
    "hsdp": lambda: train(make()),
    "until_metrics": lambda: train(make(), steps=range(100)),
    "gradient_sync": lambda: train(make(), accumulating("set_requires_gradient_sync")),
    "all_reduce": lambda: train(make(), accumulating("set_requires_all_reduce")),
    "each_pass": lambda: train(make(), accumulating(None)),
    "divide": divide,
    "bf16": lambda: train(make(mp_policy=BF16)),
    "clipped": lambda: train(make(), clipped),
    "meta": meta,
    "chunked": lambda: train(make(), chunked),
    "closure": closure,
    "method": method,
    "layers": layers,
    "teacher": teacher,
    "unfrozen": unfrozen,
    "compiled": compiled,
    "tensor_parallel": tensor_parallel,
    "named_dimensions": named_dimensions,
    "ddp": lambda: train(nn.parallel.DistributedDataParallel(Net())),
    "replicate": lambda: train(replicate(Net())),
    "replicate_with_fsdp": lambda: train(make(HSDP["replicate"], shard=replicate_with_fsdp.replicate)),
    "flat": lambda: train(make(None)),
    "flat_and_wide": lambda: train(make(None, width=512), steps=range(1)),
    "flat_with_teacher": lambda: [make(None, width=512), train(make(None, width=512), steps=range(1))][1],
    "flat_tensor_parallel": lambda: tensor_parallel(("dp", "tp")),
    "flat_named_dimensions": lambda: named_dimensions(None),
    "until_switch": lambda: until_switch(make(before=freeze_root, width=512)),
    "flat_until_switch": lambda: until_switch(make(None, width=512)),
    "replicate_until_switch": lambda: until_switch(replicate(Net(512))),
    "pipeline": pipeline,
    "with_own_all_reduce": with_own_all_reduce,
    "during_async_save": during_async_save,
    "unfinished": unfinished,
    "spike": spike,
    "evaluations": evaluations,
    "checkpoint": checkpoint,
    "penalty_first": lambda: penalized("first"),
    "penalty_last": lambda: penalized("last"),
    "penalty_alone": lambda: penalized("alone"),
    "own_seeds": own_seeds,
    "own_seeds_on_meta": lambda: own_seeds(on_meta=True),
    "noise_once": lambda: with_noise([2]),
    "noise_always": lambda: with_noise(range(8)),
    "norm_over_all": lambda: own_norm(lambda mesh: None),
    "norm_over_last": lambda: own_norm(lambda mesh: mesh.get_group(mesh.ndim - 1)),
    "compiled_step": compiled_step,
    "distributed": lambda: distributed(load=True),
    "assigned": lambda: distributed(load=False),
    "save_by_rank": lambda: files_of_ranks(resumes=False),
    "load_by_rank": lambda: files_of_ranks(resumes=True),
}

for name in sys.argv[1:]:
    try:
        result = CASES[name]()
    except Exception as error:
        if not type(error).__module__.startswith("relaxc"):
            raise
        result = {"error": str(error)}
    result = result if isinstance(result, dict) else report(result)
    if RANK == 0:
        print(f"\ncase {name} {json.dumps(result)}", flush=True)
dist.barrier()
dist.destroy_process_group()
