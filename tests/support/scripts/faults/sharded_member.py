"""A worker of test_sharded_members.py: one shard of a replica, in an ordinary loop with a real membership."""

import hashlib
import os
import signal
import time
from pathlib import Path

import control
import loops
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import relaxc
from relaxc.elastic.state_transfer import StateTransfer
from relaxc.elastic.store import StaleViewError


class Net(nn.Module):
    """The shards have parts of different sizes. Only some replicas use the layer `extra`."""

    def __init__(self, uses_extra):
        super().__init__()
        self.first, self.extra, self.last = nn.Linear(6, 15), nn.Linear(15, 15), nn.Linear(15, 3)
        self.uses_extra = uses_extra

    def forward(self, x):
        x = self.first(x).tanh()
        return self.last(self.extra(x) if self.uses_extra else x)


def digest(tensors):
    return hashlib.sha256(b"".join(t.detach().to_local().numpy().tobytes() for t in tensors)).hexdigest()[:12]


def lose_the_round(connection):
    """Deliver this shard's messages of the next round, and fail before their result is applied."""

    def wait(*_):
        connection.programs.drain()
        time.sleep(0.3)  # the messages arrive; else the test passes more easily
        connection.failures.on_failure(-1, -1, -1, "a broken link")

    connection.programs.transfers.wait = wait


def lose_links(connection):
    """Break this shard's connections, and fail once more in the next view, in which the other shard connects."""
    finish = StateTransfer.finish

    def fail(*arguments):
        StateTransfer.finish = finish
        finish(*arguments)
        raise StaleViewError("a broken link")

    StateTransfer.finish = fail
    connection.groups.abort()


FAULTS = {
    "is killed": lambda _: signal.raise_signal(signal.SIGKILL),
    "is stopped": lambda _: signal.raise_signal(signal.SIGSTOP),
    "loses its links": lose_links,
    "loses the round": lose_the_round,
}


def shard(job, log):
    """Train until the test ends the run, or for `steps` iterations."""
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(job["port"]), LOCAL_RANK=job["name"])
    os.environ.update(RANK=str(job["rank"]), WORLD_SIZE=str(job["workers"]), LOCAL_WORLD_SIZE=str(job["workers"]))
    membership = control.join_run(job, log, min_workers=1, run=job.get("run", ""), sharded=True)
    torch.manual_seed(int(job["name"]))
    model, mesh = Net(job.get("uses_extra", True)), init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (model.first, model.extra, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    file = Path(job.get("checkpoint", "none"), f"{job['rank']}.pt")
    loops.load(file, model, optimizer, scheduler)
    relaxed = job["plan"].attach(model, optimizer, membership=membership, state=[scheduler])
    log("attached", iteration=relaxed.iterations)
    data = torch.randn(600, 6, generator=torch.Generator().manual_seed(0))
    fault = job.get("fault")
    sampler = iter(relaxc.ElasticBatchSampler(data, 12, membership))
    samples, last = [], 0

    def compute_gradients():
        nonlocal samples, last, fault
        samples = next(sampler)
        loss = (model(data[samples]) - data[samples, :3].sin()).square().mean()
        soon = relaxed.iterations // 4 * 4 + 12
        last = control.last_iteration(job, soon)
        if fault and control.is_armed(job) and relaxed.iterations >= control.agreed(job, "fault", soon):
            FAULTS[fault](relaxed._worker.connection)
            fault = None
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)

    while True:
        if job.get("closure"):
            optimizer.step(compute_gradients)
        else:
            compute_gradients()
            optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        moments = [state["exp_avg"] for p in model.parameters() if (state := optimizer.state.get(p))]
        log(
            "step", iteration=relaxed.iterations, view=membership.view.number, workers=membership.workers,
            aborted=membership.aborted_steps, rate=scheduler.get_last_lr(), samples=samples,
            weights=digest(model.parameters()), moments=digest(moments),
        )  # fmt: skip
        if relaxed.iterations == job.get("saves_at"):
            loops.save(file, model, optimizer, scheduler)
        if relaxed.every(5):
            with relaxed.consensus(), torch.no_grad():
                model(data[:2])  # FSDP keeps the gathered weights of the outermost module
            if relaxed.iterations >= job.get("steps", last):
                break
        time.sleep(0.02)
    with relaxed.consensus():
        weights = digest(model.parameters())
    relaxed.detach()
    log("detached", weights=weights)
