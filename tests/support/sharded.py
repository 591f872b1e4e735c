"""Training with sharded models: 2 replicas of 2 shards on 4 workers of a pool, with relaxc, and with PyTorch's HSDP."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import loops
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from relaxc.attach.attached_plan import AttachedPlan

SHARDS = 2


def make_mesh(shards: int = SHARDS) -> DeviceMesh:
    return init_device_mesh("cpu", (dist.get_world_size() // shards, shards), mesh_dim_names=("replicate", "shard"))


class Net(nn.Module):
    """Two hidden layers and a norm. With an odd width the shards have different sizes."""

    def __init__(self, width: int = 16, outputs: int = 3) -> None:
        super().__init__()
        self.first, self.hidden = nn.Linear(6, width), nn.Linear(width, width)
        self.norm, self.last = nn.LayerNorm(width), nn.Linear(width, outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(self.norm(torch.tanh(self.hidden(torch.tanh(self.first(x))))))
        return y


def shard(
    model: nn.Module, mesh: DeviceMesh, wrap: type[nn.Module] | tuple[type[nn.Module], ...] = nn.Linear, **options: Any
) -> nn.Module:
    """Shard each layer of the type `wrap`, and then the model with all that is left."""
    for layer in list(model.modules()):
        if isinstance(layer, wrap) and layer is not model:
            fully_shard(layer, mesh=mesh, **options)
    return fully_shard(model, mesh=mesh, **options)  # type: ignore[no-any-return]


def with_two_roots(mesh: DeviceMesh) -> nn.Module:
    """Return `loops.mlp` with two sharded parts. The model itself is not sharded, so each part has its own streams."""
    layers = loops.mlp()
    return nn.Sequential(*(fully_shard(part, mesh=mesh) for part in (layers[:2], layers[2:])))


def batch(rank: int, iteration: int) -> torch.Tensor:
    return loops.batch(rank, iteration, rows=8)[0]


def loss(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    y = model(x)
    return nn.functional.mse_loss(y, x[:, : y.shape[1]].sin())


Step = Callable[[nn.Module, torch.optim.Optimizer, int, AttachedPlan | None], None]
"""Takes the model, its optimizer, the number of the iteration, and the plan; None for PyTorch's HSDP."""


def ordinary_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, _relaxed: AttachedPlan | None
) -> None:
    optimizer.zero_grad()
    loss(model, batch(dist.get_rank(), iteration)).backward()
    optimizer.step()


@dataclass(frozen=True)
class Setting:
    """How a model is made, sharded and trained."""

    build: Callable[[], nn.Module] = Net
    wrap: type[nn.Module] | tuple[type[nn.Module], ...] = nn.Linear
    options: Mapping[str, Any] = field(default_factory=dict)
    """Keyword arguments of `fully_shard`."""
    step: Step = ordinary_step
    steps: int = 3
    has_hybrid_mesh: bool = False
    """Whether `fully_shard` gets the dimension of the replicas also if a plan exchanges."""


def make(setting: Setting, mesh: DeviceMesh) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(3)
    model = shard(setting.build(), mesh, setting.wrap, **setting.options)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def full_weights(model: nn.Module) -> list[torch.Tensor]:
    """The whole of each parameter."""
    return [(p.full_tensor() if isinstance(p, DTensor) else p).detach() for p in model.parameters()]


def train(setting: Setting, mesh: DeviceMesh, spec: str | None) -> list[torch.Tensor]:
    """Train with the plan of `spec`, or with PyTorch's HSDP, and return the weights."""
    model, optimizer = make(setting, mesh if spec is None or setting.has_hybrid_mesh else mesh["shard"])
    relaxed = None if spec is None else loops.plan(spec).attach(model, optimizer, group=mesh["replicate"])
    for iteration in range(setting.steps):
        setting.step(model, optimizer, iteration, relaxed)
    if relaxed is not None:
        relaxed.detach()
    return full_weights(model)


def with_a_spike(
    rank: int, spec: str, mesh: DeviceMesh, passes: int = 1, folder: Path | None = None, **options: Any
) -> tuple[float, int]:
    """Return the largest weight of this shard and the number of skipped steps, for a loop that tests its norm.

    The first pass of one step on rank 2 gives shard 0 a NaN gradient, and the last pass gives shard 1 a spike.
    With a folder, a new model resumes from there just before that step.
    """
    skipped = 0
    for steps in (range(3), range(3, 24)) if folder else (range(24),):
        torch.manual_seed(0)
        model = fully_shard(nn.Linear(4, 2), mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        relaxed = loops.plan(spec).attach(model, optimizer, **options)
        if folder:
            loops.load(folder / f"{rank}.pt", model, optimizer)
            assert relaxed.iterations == steps.start
        for step in steps:
            targets = torch.zeros(passes, 1, 2)
            if (rank, step) == (2, 3):
                targets[0, 0, 0], targets[-1, 0, 1] = math.nan, -9999
            for target in targets.to(mesh.device_type):
                nn.functional.mse_loss(model(torch.ones(1, 4, device=mesh.device_type)), target).backward()
            if nn.utils.get_total_norm([weight.grad for weight in model.parameters()]).full_tensor().isfinite():
                optimizer.step()
            else:
                skipped += 1
            optimizer.zero_grad()
        if folder and steps.start == 0:
            loops.save(folder / f"{rank}.pt", model, optimizer)
        relaxed.detach()
    return float(model.weight.detach().to_local().abs().max()), skipped


def compare_with_unsharded(_rank: int, workers: int, device: str) -> None:
    """Replicas of one shard train with the bits of a model that is not sharded."""
    mesh = init_device_mesh(device, (workers, 1), mesh_dim_names=("replicate", "shard"))
    weights = []
    for is_sharded in (True, False):
        torch.manual_seed(3)
        model = Net().to(device)
        if is_sharded:
            shard(model, mesh["shard"])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        plan = loops.plan("relax gradients for ndim < 2\nrelax gradients { compress = quadratic }")
        relaxed = plan.attach(model, optimizer, group=mesh["replicate"])
        for iteration in range(3):
            optimizer.zero_grad()
            loss(model, batch(dist.get_rank(), iteration).to(device)).backward()
            optimizer.step()
        relaxed.detach()
        weights.append(full_weights(model))
    loops.same(*weights)
