"""A model with an attached plan, for tests of the steps by which a run changes or leaves its plan."""

from __future__ import annotations

from typing import Any

import loops
import torch
import torch.distributed as dist
from pretended_hosts import on_host
from torch import nn

from relaxc.training.model.parameters import is_attached, worker_of
from relaxc.training.model.sharded_parameter import local_part
from relaxc.training.worker.worker import Worker


class Run:
    """`hosts` has a letter for each rank. With several `shards`, the model is sharded on a mesh of HSDP."""

    def __init__(self, hosts: str, shards: int = 1, model: nn.Module | None = None, **options: Any) -> None:
        self.rank, self.hosts, self.shards, self.options = dist.get_rank(), hosts, shards, options
        self.model = model or loops.mlp()
        self.group = None
        if shards > 1:
            from torch.distributed.fsdp import fully_shard

            mesh = dist.init_device_mesh("cpu", (len(hosts) // shards, shards), mesh_dim_names=("replicate", "shard"))
            fully_shard(self.model, mesh=mesh)
            self.group = mesh["replicate"].get_group()
        self.optimizer: torch.optim.Optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.steps = 0

    @property
    def is_last(self) -> bool:
        return self.rank == len(self.hosts) - 1

    def attach(self, spec: str) -> Worker:
        with on_host(self.hosts, self.rank):
            loops.plan(spec).attach(self.model, self.optimizer, group=self.group, **self.options)
        return worker_of(self.model)

    def train(self, steps: int, model: nn.Module | None = None) -> None:
        for _ in range(steps):
            loops.step(self.model if model is None else model, self.optimizer, self.rank, self.steps)
            self.steps += 1

    def values(self) -> list[torch.Tensor]:
        """Return this rank's parts of the weights and of the optimizer's states."""
        weights = list(self.model.parameters())
        states = [value for weight in weights for value in self.optimizer.state.get(weight, {}).values()]
        return [local_part(tensor).detach().clone() for tensor in (*weights, *states)]

    def check_equal(self) -> None:
        found = self.values()
        assert all(value.isfinite().all() for value in found)
        loops.same(found, loops.everywhere(found, len(self.hosts))[self.rank % self.shards])

    def go_on_with_torch(self) -> None:
        """Check that no plan is left, and that the replicas stay equal under DDP or FSDP2."""
        assert not any(map(is_attached, self.model.parameters()))
        assert not self.optimizer._optimizer_step_pre_hooks
        self.check_equal()
        self.train(2, self.model if self.shards > 1 else nn.parallel.DistributedDataParallel(self.model))
        self.check_equal()
