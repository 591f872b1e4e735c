"""Trains a case on real workers, with gradients that don't depend on the weights."""

import copy
import dataclasses
import logging
from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any, NamedTuple
from unittest.mock import patch

import gpu
import msgspec
import numpy as np
import torch
import torch.distributed as dist
from pretended_hosts import on_host
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from unbatched import unbatched_arithmetic

import relaxc
from fuzzing.case import STEPS, Case, Loop
from relaxc.compiler.numerics.functions import Array
from relaxc.errors import RelaxError
from relaxc.model.parameters import local_shard
from relaxc.plan.parameters import Parameter
from relaxc.worker.asynchronous.matchmaking import Matchmaker

DTYPES = {"f32": torch.float32, "f64": torch.float64, "bf16": torch.bfloat16, "f16": torch.float16}
NON_FINITE = {2: torch.inf, 6: torch.nan}
"""By step, the value that `Loop.non_finite` puts into a gradient."""
SMALL_BUCKETS = {"first_bucket_bytes": 64, "bucket_bytes": 1024, "compressed_bucket_bytes": 1024, "piece_bytes": 8192}
TIMEOUT = 60


def drawn(parameter: Parameter, *key: int) -> torch.Tensor:
    values = np.random.default_rng([parameter.index, *key]).standard_normal(parameter.elements)
    if parameter.dtype == "f16":  # Like DDP, an exact mean divides before it adds, which rounds subnormal numbers.
        values = np.round(values * 4096) / 4096
    return torch.from_numpy(values).reshape(parameter.shape).to(DTYPES[parameter.dtype])


def gradient(loop: Loop, parameter: Parameter, worker: int, step: int) -> torch.Tensor | None:
    # The first two parameters are always used, so that each optimizer takes part in each pass.
    if loop.unused and parameter.index > 1 and (parameter.index + worker // 2 + step) % 3 == 0:
        return None
    values = drawn(parameter, 1 + worker, step)
    if loop.non_finite and step in NON_FINITE and (worker, parameter.index) == (loop.workers - 1, 0):
        values.view(-1)[:1] = NON_FINITE[step]
    return values


def learning_rate(index: int, step: int) -> float:
    """Return the rate of a parameter. The parameters with an odd index are a group of their own."""
    return (1 + step % 3) / (32 if index % 2 else 16)


def make_optimizer(loop: Loop, groups: Iterable[Any]) -> torch.optim.Optimizer:
    if loop.adam:
        return torch.optim.Adam(groups, foreach=False)
    return torch.optim.SGD(groups, momentum=0.75, foreach=False)


def flat(tensor: torch.Tensor) -> Array:
    """Return a copy of this process's elements, in the interpreter's form."""
    local = local_shard(tensor).detach().cpu()
    return local.to(torch.promote_types(local.dtype, torch.float32)).numpy().ravel().copy()


class Model(nn.Module):
    """Returns a loss whose gradients are the model's input."""

    def __init__(self, case: Case) -> None:
        super().__init__()
        for parameter in case.parameters:
            self.register_parameter(parameter.name, nn.Parameter(drawn(parameter)))

    def forward(self, gradients: list[torch.Tensor | None]) -> torch.Tensor:
        pairs = zip(self.parameters(), gradients, strict=True)
        return sum((weight * given.to(weight.device)).double().sum() for weight, given in pairs if given is not None)


class Step(NamedTuple):
    """What one process has seen in a step, for each parameter."""

    weights: list[Array]
    is_zero: list[bool]
    """Whether the gradient was zero after backward()."""
    is_skipped: list[bool]
    """Whether the optimizer has skipped the step."""


class Training:
    """One run of a case in one process."""

    def __init__(self, case: Case, rank: int, device: torch.device, mesh: DeviceMesh | None) -> None:
        self.case, self.loop, self.rank, self.mesh = case, case.loop, rank, mesh
        self.model = self.module = Model(case).to(device)
        if mesh is not None:
            fully_shard(self.module, mesh=mesh)
        self.weights = list(self.module.parameters())
        groups = [{"params": part} for part in (self.weights[::2], self.weights[1::2]) if part]
        by_optimizer = [[group] for group in groups] if self.loop.two_optimizers else [groups]
        self.optimizers = [make_optimizer(self.loop, each) for each in by_optimizer]
        self.scaler = torch.amp.GradScaler(device.type, init_scale=4096, growth_interval=4, enabled=self.loop.scaler)
        self.stateful = [self.module, *self.optimizers, self.scaler]
        self.checkpoint: list[Any] = []

    def attach(self, plan: relaxc.Plan) -> None:
        options = {"check_every": 3, "timeout": TIMEOUT, "scaler": self.scaler if self.loop.scaler else None}
        options["worker_per"] = "host" if self.loop.hosts else "auto"
        if self.loop.ddp:
            self.model = self.attached = relaxc.DistributedDataParallel(self.module, spec=plan, **options)
        else:
            group = None if self.mesh is None else self.mesh["replicate"]
            self.attached = plan.attach(self.module, self.optimizers, group=group, **options)

    def run(self, plan: relaxc.Plan, steps: range, history: list[Step]) -> None:
        self.attach(plan)
        for step in steps:
            history.append(self.step(step))
            if plan.manifest.has_asynchronous_exchanges:
                dist.barrier()
            if self.loop.evaluates and step % 4 == 1:
                relaxed = self.attached.relaxed if self.loop.ddp else self.attached
                with relaxed.consensus():
                    relaxed.metrics()
            if step + 1 == self.loop.resume:
                self.checkpoint = copy.deepcopy([each.state_dict() for each in self.stateful])
        self.attached.detach()

    def step(self, step: int) -> Step:
        for index, group in enumerate(group for optimizer in self.optimizers for group in optimizer.param_groups):
            group["lr"] = learning_rate(index, step)
        self.backward(step)
        gradients = [np.zeros(0) if weight.grad is None else flat(weight.grad) for weight in self.weights]
        is_skipped = self.find_skips(torch.tensor([not np.isfinite(each).all() for each in gradients]))
        if not self.loop.scaler and any(is_skipped):
            self.module.zero_grad()  # Each spec allows this way to skip an update.
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()
        self.module.zero_grad()
        return Step(list(map(flat, self.weights)), [not each.any() for each in gradients], is_skipped)

    def find_skips(self, is_bad: torch.Tensor) -> list[bool]:
        """Return whether each parameter's update is skipped, given whether its gradient is non-finite.

        A GradScaler decides for each optimizer of a worker. Without one, the loop decides for all workers.
        """
        is_bad, count = is_bad.to(self.weights[0].device, torch.int32), len(self.optimizers)
        if not self.loop.scaler:
            dist.all_reduce(is_bad)
            return [bool(is_bad.any())] * len(is_bad)
        if self.mesh is not None:
            dist.all_reduce(is_bad, group=self.mesh.get_group("shard"))
        return [bool(is_bad[index % count :: count].any()) for index in range(len(is_bad))]

    def backward(self, step: int) -> None:
        """Give the worker its gradients in one pass of one process. The others add zeros, so the mean is exact."""
        processes = self.loop.processes_per_worker
        worker, local_rank = divmod(self.rank, processes)
        given = [gradient(self.loop, parameter, worker, step) for parameter in self.case.parameters]
        zeros = [None if each is None else torch.zeros_like(each) for each in given]
        own = given if local_rank == step % processes else zeros
        if self.loop.accumulates:
            with self.attached.no_sync():
                self.scaler.scale(processes * self.model(own)).backward()
        self.scaler.scale(processes * self.model(zeros if self.loop.accumulates else own)).backward()


class Outcome(NamedTuple):
    """The steps of one process in the whole run and in the resumed run, up to the error that has ended them."""

    whole: list[Step]
    resumed: list[Step]
    error: str = ""


def train(rank: int, _processes: int, case: Case, plan: relaxc.Plan, device_type: str) -> Outcome:
    """Train a case, and train it again from its checkpoint."""
    loop, outcome = case.loop, Outcome([], [])
    device = gpu.use_nccl() if device_type == "cuda" else torch.device("cpu")
    names = ("replicate", "shard")
    mesh = init_device_mesh(device_type, (loop.workers, 2), mesh_dim_names=names) if loop.sharded else None
    if loop.small_buckets:
        plan = dataclasses.replace(plan, manifest=msgspec.structs.replace(plan.manifest, **SMALL_BUCKETS))
    hosts = on_host("aabbccdd", rank) if loop.hosts else nullcontext()
    # After each step's barrier, all workers have requested their rounds, even if the store doesn't show it yet.
    all_ready = patch.object(Matchmaker, "members_are_ready", return_value=True)
    with hosts, all_ready, unbatched_arithmetic(), patch.object(logging.getLogger("relaxc"), "disabled", True):
        try:
            first = Training(case, rank, device, mesh)
            first.run(plan, range(STEPS), outcome.whole)
            if loop.resume:
                second = Training(case, rank, device, mesh)
                for target, state in zip(second.stateful, first.checkpoint, strict=True):
                    target.load_state_dict(state)
                second.run(plan, range(loop.resume, STEPS), outcome.resumed)
        except RelaxError as error:
            return outcome._replace(error=f"{error.code}: {error.message}")
    return outcome
