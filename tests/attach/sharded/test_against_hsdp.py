"""Models that `fully_shard` has sharded: without a codec a plan gives the same bits as PyTorch's HSDP."""

from collections.abc import Callable
from typing import Any

import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from cases import one_in
from pool import Pool
from sharded import Net, Setting
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

from relaxc.attach.attached_plan import AttachedPlan


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.embedding, self.head = nn.Linear(6, 16), nn.Linear(16, 16), nn.Linear(16, 16)
        self.last = nn.Linear(16, 3)
        self.head.weight = self.embedding.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(self.head(torch.tanh(self.embedding(torch.tanh(self.first(x))))))
        return y


class CalledTwice(Net):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(self.norm(self.hidden(torch.tanh(self.hidden(torch.tanh(self.first(x)))))))
        return y


class LowRankAdapter(nn.Module):
    """A frozen layer and a trained one of rank 2."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen, self.last = nn.Linear(6, 16).requires_grad_(False), nn.Linear(16, 3)
        self.down, self.up = nn.Linear(6, 2, bias=False), nn.Linear(2, 16, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(torch.tanh(self.frozen(x) + self.up(self.down(x))))
        return y


class UnusedLayer(Net):
    def __init__(self) -> None:
        super().__init__()
        self.unused = nn.Linear(5, 5)


class Checkpointed(Net):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = torch.tanh(checkpoint(self.first, x, use_reentrant=False))
        y = checkpoint(lambda z: torch.tanh(self.hidden(z)), y, use_reentrant=False)
        result: torch.Tensor = self.last(self.norm(y))
        return result


def clip(model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, _relaxed: AttachedPlan | None) -> None:
    optimizer.zero_grad()
    sharded.loss(model, sharded.batch(dist.get_rank(), iteration)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()


def accumulate(
    model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, _relaxed: AttachedPlan | None
) -> None:
    """FSDP sums the micro-batches before it reduces them."""
    optimizer.zero_grad()
    x = sharded.batch(dist.get_rank(), iteration)
    model.set_requires_gradient_sync(False)  # type: ignore[operator]
    sharded.loss(model, x).backward()
    model.set_requires_gradient_sync(True)  # type: ignore[operator]
    sharded.loss(model, x / 2).backward()
    optimizer.step()


def keep_gradients(
    model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, _relaxed: AttachedPlan | None
) -> None:
    optimizer.zero_grad(set_to_none=False)
    sharded.loss(model, sharded.batch(dist.get_rank(), iteration)).backward()
    optimizer.step()


def divide(model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, relaxed: AttachedPlan | None) -> None:
    """HSDP divides the sum over all ranks by the factor, and a plan takes the mean of the 2 replicas."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # Gloo can't multiply
            module.set_gradient_divide_factor(8.0 if relaxed is None else 4.0)
    sharded.ordinary_step(model, optimizer, iteration, relaxed)


SETTINGS: dict[str, Callable[[], Setting]] = {
    "an empty shard, and others of different sizes": lambda: Setting(lambda: Net(17, outputs=1)),
    "even shards": Setting,
    "a layer outside the groups": lambda: Setting(wrap=nn.LayerNorm),
    "tied weights in one group": lambda: Setting(Tied, wrap=nn.ModuleList),
    "a module called twice": lambda: Setting(CalledTwice),
    "a frozen layer in one group": lambda: Setting(LowRankAdapter, wrap=nn.ModuleList),
    "a frozen layer": lambda: Setting(LowRankAdapter),
    "bf16": lambda: Setting(
        options={"mp_policy": MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)}
    ),
    "offload": lambda: Setting(options={"offload_policy": CPUOffloadPolicy(pin_memory=False)}),
    "activation checkpointing": lambda: Setting(Checkpointed),
    "gathered until backward": lambda: Setting(options={"reshard_after_forward": False}),
    "sharded after each forward": lambda: Setting(options={"reshard_after_forward": True}),
    "parts of columns": lambda: Setting(options={"shard_placement_fn": lambda p: Shard(p.ndim - 1)}),
    "accumulated gradients": lambda: Setting(step=accumulate),
    "clipped gradients": lambda: Setting(step=clip),
    "another divisor of gradients": lambda: Setting(step=divide),
    "an unused layer": lambda: Setting(UnusedLayer, has_hybrid_mesh=True),
    "zero_grad(set_to_none=False)": lambda: Setting(step=keep_gradients),
}


def compare_with_hsdp(_rank: int, _workers: int, names: list[str]) -> list[str]:
    """Return the settings in which some bit differs."""
    mesh, different = sharded.make_mesh(), []
    for name in names:
        weights = sharded.train(SETTINGS[name](), mesh, "relax gradients")
        native = sharded.train(SETTINGS[name](), mesh, None)
        if not all(torch.equal(a, b) for a, b in zip(weights, native, strict=True)):
            different.append(name)
    return different


@pytest.mark.slow
def test_same_bits_as_hsdp(pool: Pool) -> None:
    assert pool.run(compare_with_hsdp, 4, one_in(4, list(SETTINGS))) == [[]] * 4


def penalize(model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, _relaxed: AttachedPlan | None) -> None:
    """Autograd reaches the penalty before FSDP's reductions in even iterations, and after them in odd iterations."""
    optimizer.zero_grad()
    weights: list[Any] = list(model.parameters())
    terms = [
        lambda: sharded.loss(model, sharded.batch(dist.get_rank(), iteration)),
        lambda: 0.1 * torch.stack([weight.square().sum().full_tensor() for weight in weights]).sum(),
    ]
    first, second = reversed(terms) if iteration % 2 else terms
    (first() + second()).backward()  # type: ignore[no-untyped-call]
    optimizer.step()


def with_penalty(_rank: int, _workers: int) -> None:
    mesh, setting = sharded.make_mesh(), Setting(step=penalize, steps=2)
    loops.close(sharded.train(setting, mesh, "relax gradients"), sharded.train(setting, mesh, None), tolerance=1e-5)


@pytest.mark.slow
def test_a_loss_may_have_a_penalty_on_the_sharded_weights(pool: Pool) -> None:
    pool.run(with_penalty, 4)


def accumulate_in_relaxc(
    model: nn.Module, optimizer: torch.optim.Optimizer, iteration: int, relaxed: AttachedPlan | None
) -> None:
    """FSDP reduces each micro-batch, and the plan exchanges their sum."""
    assert relaxed is not None
    optimizer.zero_grad()
    x = sharded.batch(dist.get_rank(), iteration)
    with relaxed.no_sync():
        sharded.loss(model, x).backward()
    sharded.loss(model, x / 2).backward()
    optimizer.step()


def no_sync(_rank: int, _workers: int) -> None:
    mesh = sharded.make_mesh()
    weights = sharded.train(Setting(step=accumulate_in_relaxc), mesh, "relax gradients")
    loops.close(weights, sharded.train(Setting(step=accumulate), mesh, None), tolerance=1e-5)


def test_gradients_accumulate_within_no_sync(pool: Pool) -> None:
    pool.run(no_sync, 4)
