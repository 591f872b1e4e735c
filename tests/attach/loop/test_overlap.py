"""The exchanges of programs start while the backward pass runs, and compute the same bits as when they start later."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from cases import one_in
from pool import Pool
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint
from waiting import drain, until

import relaxc
from relaxc.attach.attached_plan import AttachedPlan
from relaxc.plan.manifest import PathPlan

SPECS = {
    "powersgd": "powersgd",
    "one_bit_adam": "relax with one_bit_adam { warmup = 2, eps = 1e-3 }",
    "post_local_sgd": "relax with post_local_sgd { start = 5 }",
    "gossipgrad": "gossipgrad",
}
STEPS = 5


class Model(nn.Module):
    """The two last layers fill the first bucket."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.side = nn.Linear(6, 520), nn.Linear(6, 520)
        self.middle, self.last = nn.Linear(520, 520), nn.Linear(520, 3)

    def forward(self, x: torch.Tensor, way: str = "", on_backward: Callable[[Any], None] | None = None) -> Any:
        hidden = self.first(x) if way == "unused" else self.first(x) + self.side(x)
        if on_backward is not None:
            hidden.register_hook(on_backward)
        if way == "first bucket last":
            return self.last(self.middle(x.new_ones(520)).tanh()) + self.first(x)[:, :3]
        for _ in range({"checkpoint": 1, "twice": 2}.get(way, 0)):
            hidden = checkpoint(self.middle, hidden, use_reentrant=True)
        return self.last((hidden if way in ("checkpoint", "twice") else self.middle(hidden)).tanh())


def attached(name: str, **settings: Any) -> tuple[Model, torch.optim.Optimizer, AttachedPlan]:
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    return model, optimizer, loops.plan(SPECS[name]).attach(model, optimizer, **settings)


def loss(model: Model, rank: int, t: int, *arguments: Any) -> torch.Tensor:
    x, y = loops.batch(rank, t)
    return nn.functional.mse_loss(model(x, *arguments), y)


def starts_in_backward(rank: int, _workers: int, name: str) -> None:
    model, optimizer, relaxed = attached(name)
    for t in range(STEPS):
        before, seen = relaxed.stats()["program_exchanges"], []

        def wait_for_exchange(_gradient: torch.Tensor, before: float = before, seen: list[bool] = seen) -> None:
            until(lambda: relaxed.stats()["program_exchanges"] > before)  # the exchange thread counts
            seen.append(model.first.weight.grad is None)

        if name == "one_bit_adam" and t >= 2:  # after its warm-up, the exchange waits for the step
            loss(model, rank, t).backward()
            drain(relaxed._worker.connection)
            assert relaxed.stats()["program_exchanges"] == before
        else:
            loss(model, rank, t, "", wait_for_exchange).backward()
            assert seen == [True], t
        optimizer.step()
        optimizer.zero_grad()
    assert relaxed.stats()["program_exchanges"] == STEPS or name == "powersgd"
    relaxed.detach()


@pytest.mark.parametrize("name", one_in(2, SPECS))
def test_an_exchange_starts_before_the_first_layer_has_its_gradient(pool: Pool, name: str) -> None:
    """With one_bit_adam this holds only during the warm-up."""
    pool.run(starts_in_backward, 2, name)


def runs_ahead(rank: int, _workers: int, spec: str) -> None:
    """Rank 1 begins the two last steps only when rank 0 has ended them."""
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    relaxed = relaxc.compile(spec).attach(model, optimizer, timeout=30)
    for t in range(STEPS + 2):
        if rank == 1 and t == STEPS:
            dist.barrier()
        loss(model, rank, t).backward()
        optimizer.step()
        optimizer.zero_grad()
    if rank == 0:
        dist.barrier()
    relaxed.detach()


@pytest.mark.parametrize("codec", ["none", "4bit"])
def test_a_delayed_exchange_starts_while_the_last_one_is_in_flight(pool: Pool, codec: str) -> None:
    pool.run(runs_ahead, 2, f"relax gradients {{ compress = {codec}, delay = 2, compensate = none }}")


@contextmanager
def without_overlap() -> Iterator[None]:
    with patch.object(PathPlan, "overlaps", False):
        yield


def trained(rank: int, name: str, way: str) -> list[torch.Tensor]:
    """The weights after a loop that does something unusual, mostly on one worker only."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled=way == "scaler")
    model, optimizer, relaxed = attached(name, scaler=scaler if way == "scaler" else None)
    for t in range(STEPS):
        if way == "no_sync":
            with relaxed.no_sync():
                loss(model, rank, 100 + t).backward()
        overflow = torch.inf if way == "scaler" and t in (1, 3) else 1.0
        scaler.scale(overflow * loss(model, rank, t, way if rank == 1 else "")).backward()
        if way == "clip":
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        if way == "state_dict" and t == 3 and "adam" in name:
            relaxed.load_state_dict(relaxed.state_dict())
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    relaxed.detach()
    return loops.weights(model)


def same_bits(rank: int, _workers: int, name: str, way: str) -> None:
    with without_overlap():
        wanted = trained(rank, name, way)
    loops.same(trained(rank, name, way), wanted)


WAYS = ["", "unused", "first bucket last", "checkpoint", "no_sync", "clip", "state_dict", "scaler"]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "way"), one_in(3, [(n, w) for n in SPECS for w in WAYS]))
def test_the_overlap_changes_no_bit(pool: Pool, name: str, way: str) -> None:
    pool.run(same_bits, 2, name, way)


def same_bits_with_shards(_rank: int, _workers: int) -> None:
    """One rank of each replica has no element of the last layer."""
    mesh, setting = sharded.make_mesh(), sharded.Setting(build=lambda: sharded.Net(outputs=1))
    with without_overlap():
        wanted = sharded.train(setting, mesh, "gossipgrad")
    loops.same(sharded.train(setting, mesh, "gossipgrad"), wanted)


@pytest.mark.slow
def test_the_overlap_changes_no_bit_of_a_sharded_model(pool: Pool) -> None:
    pool.run(same_bits_with_shards, 4)


def order_under_fsdp(_rank: int, workers: int) -> list[str]:
    mesh = dist.init_device_mesh("cpu", (workers, 1), mesh_dim_names=("replicate", "shard"))
    model = nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(4)))
    for unit in (model[1], model[2], model):
        fully_shard(unit, mesh=mesh["shard"])
    optimizer = loops.sgd(model)
    relaxed = loops.plan("allreduce").attach(model, optimizer, group=mesh["replicate"], sample=torch.ones(1, 4))
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
    relaxed.detach()
    return [p.name for bucket in relaxed._worker.scheduled.schedule.buckets for p in bucket.members]


def test_the_last_layer_is_sent_late_if_it_belongs_to_the_root_unit_of_fsdp(pool: Pool) -> None:
    assert pool.run(order_under_fsdp, 2)[0] == ["2.weight", "1.weight", "3.weight", "0.weight"]


def lone_consensus(rank: int, _workers: int) -> None:
    """With a GradScaler, the workers tell each other at the end of backward() whether a gradient has overflowed."""
    model, scaler = loops.mlp(), torch.amp.GradScaler("cpu", init_scale=2.0)
    optimizer = loops.sgd(model)
    relaxed = loops.plan("dpsgd_atc").attach(model, optimizer, scaler=scaler, timeout=30)

    def backward() -> None:
        scaler.scale(model(loops.batch(rank, 0)[0]).sum()).backward()

    backward()
    scaler.step(optimizer)
    scaler.update()
    call = relaxed.consensus().__enter__ if rank == 0 else backward
    assert "rank 0 has called consensus()" in loops.refused("RX0603", call)
    relaxed._worker.connection.stop()


def test_consensus_on_one_worker_is_not_paired_with_the_collective_call_of_a_step(pool: Pool) -> None:
    pool.run(lone_consensus, 2)


def fail(_gradient: torch.Tensor) -> None:
    raise ZeroDivisionError


def raises(rank: int, _workers: int) -> None:
    model, optimizer, relaxed = attached("gossipgrad")
    handle = model.middle.weight.register_hook(fail)
    with pytest.raises(ZeroDivisionError):
        loss(model, rank, 0).backward()
    handle.remove()
    optimizer.zero_grad()
    loss(model, rank, 0).backward()  # nothing was sent, so the loop can go on
    optimizer.step()
    with pytest.raises(ZeroDivisionError):
        loss(model, rank, 1, "", fail).backward()
    loops.refused("RX0612", loss(model, rank, 2).backward)
    loops.refused("RX0612", relaxed.detach)


def test_an_exception_in_backward_ends_the_run_only_after_a_bucket_was_sent(pool: Pool) -> None:
    pool.run(raises, 2)


def second_gradient(rank: int, _workers: int) -> None:
    model, _optimizer, relaxed = attached("gossipgrad")
    assert "middle" in loops.refused("RX0611", loss(model, rank, 0, "twice").backward)
    loops.refused("RX0612", relaxed.detach)


def test_a_second_gradient_for_a_bucket_that_was_sent_is_refused(pool: Pool) -> None:
    pool.run(second_gradient, 2)
