"""Trains three kinds of scripts on 2 hosts with 2 processes each, with torch's all-reduce and with an Exchange.

Rank 0 prints a line of JSON for each run, with the held-out loss and the bytes that have left its host.
"""

import json
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.overrides.distributed import _register_ddp_comm_hook
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import relaxc

SPEC, STEPS, ROWS, WIDTH = "compress=3bit", 60, 32, 128
TEACHER = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)) / WIDTH**0.5


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, 256), nn.GELU(), nn.Linear(256, WIDTH))


def inputs(seed, rows=ROWS):
    return torch.randn(rows, WIDTH, generator=torch.Generator().manual_seed(seed))


def loss_of(model, x):
    return (model(x) - x @ TEACHER).square().mean()


def mean_between_hosts(tensors, is_relaxed):
    """Return a function that averages such tensors over `peers`."""
    if is_relaxed:
        return relaxc.Exchange(SPEC, tensors, peers).all_reduce

    def all_reduce(gradients):
        for gradient in gradients:
            dist.all_reduce(gradient.div_(peers.size()), group=peers)

    return all_reduce


def sharded_optimizer(is_relaxed):
    model = network()
    flat = nn.utils.parameters_to_vector(model.parameters()).detach()
    nn.utils.vector_to_parameters(flat, model.parameters())
    shard = flat.chunk(host.size())[host.rank()].clone()
    shard.grad = torch.empty_like(shard)
    optimizer, average = torch.optim.Adam([shard], 3e-3), mean_between_hosts([shard], is_relaxed)
    for step in range(STEPS):
        gradients = torch.autograd.grad(loss_of(model, inputs(4 * step + dist.get_rank())), model.parameters())
        dist.reduce_scatter_tensor(shard.grad, nn.utils.parameters_to_vector(gradients) / host.size(), group=host)
        average([shard.grad])
        optimizer.step()
        dist.all_gather_into_tensor(flat, shard, group=host)
    return model


def fsdp1(is_relaxed):
    model = FullyShardedDataParallel(network(), process_group=host, device_id=torch.device("cpu"))
    optimizer, average = torch.optim.Adam(model.parameters(), 3e-3), mean_between_hosts(model, is_relaxed)
    for step in range(STEPS):
        loss_of(model, inputs(4 * step + dist.get_rank())).backward()
        average([p.grad for p in model.parameters()])
        optimizer.step()
        optimizer.zero_grad()
    return model


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def training_step(self, batch, _index):
        return loss_of(self.layers, batch[0])

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 3e-3)


class StrategyForCpus(DDPStrategy):
    """Lightning registers its hook only on GPUs. This class makes the same call on CPUs."""

    def _register_ddp_hooks(self):
        _register_ddp_comm_hook(self.model, self._ddp_comm_state, self._ddp_comm_hook, self._ddp_comm_wrapper)


def with_lightning(is_relaxed):
    module = Regression()
    hook = {"ddp_comm_state": relaxc.Exchange(SPEC, module), "ddp_comm_hook": relaxc.comm_hook} if is_relaxed else {}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, num_nodes=2, strategy=StrategyForCpus(**hook), max_epochs=1, barebones=True
    )
    trainer.fit(module, DataLoader(TensorDataset(inputs(1, 4 * ROWS * STEPS)), batch_size=ROWS))
    return module.layers


def sent_on_link():
    dist.barrier()
    table = Path("/proc/self/net/dev").read_text()  # 8 columns about received data precede the bytes sent.
    dist.barrier()
    return int(table.partition("eth0:")[2].split()[8])


dist.init_process_group("gloo")
host, _ = dist.new_subgroups(2)
peers, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
for train in (sharded_optimizer, fsdp1, with_lightning):
    for relaxed in (False, True):
        before = sent_on_link()
        trained = train(relaxed)
        sent = sent_on_link() - before
        with torch.no_grad():
            loss = loss_of(trained, inputs(10**6, 2000)).item()
        if dist.get_rank() == 0:
            print("RESULT", json.dumps([train.__name__, relaxed, loss, sent]), flush=True)
dist.barrier()
