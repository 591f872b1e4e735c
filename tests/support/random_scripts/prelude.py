"""The model and the functions that a script uses. None of them knows of relaxc."""

import itertools
import tempfile
from contextlib import suppress

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.fsdp._fully_shard import _fsdp_collectives as collectives  # noqa: F401 - for the scripts
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel  # noqa: F401
from torch.utils.checkpoint import checkpoint

policy = fsdp.MixedPrecisionPolicy
device, seeds = "cpu", itertools.count()
"""running.py sets both for each script."""


class Net(nn.Module):
    """A small MLP with uneven shards. Its buffer differs between the ranks, unless DDP broadcasts it."""

    def __init__(self, width=37):
        super().__init__()
        torch.default_generator.manual_seed(0)
        self.embed, self.hidden, self.head = nn.Linear(8, width), nn.Linear(width, width), nn.Linear(width, 3)
        self.norm = nn.LayerNorm(width)
        self.register_buffer("center", torch.zeros(()))
        self.to(device)

    def forward(self, x, repeats=0, with_head=True):
        y = self.embed(x - self.center.item()).tanh()
        y = y if repeats else self.hidden(y).tanh()
        for _ in range(repeats):
            y = checkpoint(self.hidden, y, use_reentrant=True).tanh()
        self.center.data.lerp_(x.mean().to(self.center), 0.1 * self.training)
        return self.head(self.norm(y)) if with_head else self.norm(y)

    def predict(self, x):
        return self.forward(x)


def mesh_of(*shape):
    return dist.init_device_mesh(device, shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])


def sharded(net, mesh, **arguments):
    for module in (net.embed, net.hidden, net.head, net):
        fsdp.fully_shard(module, mesh=mesh, **arguments)
    return net


def resharded(model):
    """Return the bare model with its sharded weights. FSDP keeps gathered ones after an evaluation, for example."""
    for module in model.modules():
        getattr(module, "reshard", lambda: None)()
    return getattr(model, "module", model)


def sgd(model):
    return torch.optim.SGD(resharded(model).parameters(), lr=0.05, momentum=0.5)


def batch():
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * next(seeds) + dist.get_rank())).to(device)


def loss(model, **arguments):
    return (model(x := batch(), **arguments).float() - x[:, :3].sin()).square().mean()


def backward(model, **arguments):
    loss(model, **arguments).backward()


def interrupted(model):
    """Run a backward pass that runs out of memory in the first layer, and catch the error."""

    def fail(_gradient):
        raise torch.OutOfMemoryError

    handle = model.embed.register_forward_hook(lambda _module, _inputs, y: y.register_hook(fail) and None)
    with handle, suppress(torch.OutOfMemoryError):
        backward(model)


def step(model, optimizer):
    resharded(model)
    optimizer.step()
    optimizer.zero_grad()


@torch.no_grad()
def evaluate(model):
    model.eval()(batch())
    model.train()


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def penalty(model):
    """Return a loss that reaches the weights without the forward pass."""
    # torch can't add such a gradient to a weight that has fewer rows than shards.
    weights = [weight for weight in resharded(model).parameters() if len(weight) >= dist.get_world_size()]
    return 0.01 * whole(sum(weight.square().sum() for weight in weights))


def chunked(model):
    """Run the backward passes of the last layer first, as the loss of torchtitan does."""
    hidden = model(batch(), with_head=False)
    detached = hidden.detach().requires_grad_()
    for chunk in detached.chunk(2):
        model.head(chunk).square().mean().backward()
    hidden.backward(detached.grad)


def reload(model, between=lambda net: None, **arguments):
    net = resharded(model)
    state = {name: 0.99 * value for name, value in net.state_dict().items()}
    between(net)
    net.load_state_dict(state, **arguments)


def reload_distributed(model, optimizer):
    """Save the model and the optimizer through torch.distributed.checkpoint, and load them again."""
    net = resharded(model)
    state = {"model": net.state_dict(), "optimizer": optimizer.state_dict()}
    with tempfile.TemporaryDirectory() as own_folder:
        dist.broadcast_object_list(folder := [own_folder])
        # The ranks' buffers differ, and by default the mesh would decide whose buffer is saved.
        dcp.save(state, checkpoint_id=folder[0], planner=dcp.DefaultSavePlanner(dedup_save_to_lowest_rank=True))
        dcp.load(state, checkpoint_id=folder[0])
        dist.barrier()
    net.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def reregister_hooks(model):
    """Register the script's hook again after a conversion. Plain FSDP2 drops the hook, but relaxc restores it."""
    bias = getattr(model, "module", model).head.bias
    if bias._post_accumulate_grad_hooks:
        # The setter registers the hooks with autograd.
        bias._post_accumulate_grad_hooks = bias._post_accumulate_grad_hooks


def replace_parameters(model):
    """Replace each parameter by a new object, as `from_pretrained` does after `fully_shard`."""
    for module in model.modules():
        for name, weight in list(module.named_parameters(recurse=False)):
            setattr(module, name, nn.Parameter(weight.detach().clone(), weight.requires_grad))


def with_method(model):
    if "predict" not in vars(model):
        fsdp.register_fsdp_forward_method(model, "predict")
    return model.predict


def by_columns(weight):
    return Shard(1) if weight.shape[1:] == (8,) else None


def delaying(net):
    return {"delay_all_reduce_named_params": [("head.bias", net.head.bias)], "param_to_hook_all_reduce": net.embed.bias}


def clamp(gradients):
    gradients.clamp_(-0.01, 0.01)


def clamping_hook(state, bucket):
    clamp(bucket.buffer())
    return allreduce_hook(state, bucket)


def clamping_all_reduce(tensor, **arguments):
    dist.all_reduce(tensor.clamp_(-0.01, 0.01), **arguments)
