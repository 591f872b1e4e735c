"""`make_equal` lets DDP go on after the workers have trained alone."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from relaxc.choice.equalize import make_equal
from torch import nn

from relaxc.training.model.sharded_parameter import local_part


def values(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    states = [state[key] for p in model.parameters() if (state := optimizer.state.get(p)) for key in sorted(state)]
    return [local_part(tensor).detach().clone() for tensor in (*model.parameters(), *model.buffers(), *states)]


def trained_alone(rank: int, steps: int = 3) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Sequential(loops.mlp(width=64), nn.BatchNorm1d(3))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(steps):
        loops.step(model, optimizer, rank, step)
    return model, optimizer


def averaged(rank: int, workers: int) -> None:
    model, optimizer = trained_alone(rank, steps=3 + rank)
    optimizer.param_groups[0]["lr"] = 0.01 / (1 + rank)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (4 + rank))
    scaler.scale(torch.ones(1))
    before = loops.everywhere(values(model, optimizer), workers)
    with patch("relaxc.training.comm.replicas.ELEMENTS_PER_MESSAGE", 100):
        make_equal(model, [optimizer], scaler, None)
    found = values(model, optimizer)
    loops.same(found, loops.everywhere(found, workers)[0])
    loops.close(found, [sum(each) / workers if each[0].dim() else each[0] for each in zip(*before, strict=True)])
    assert optimizer.param_groups[0]["lr"] == 0.01 and scaler.get_scale() == 16
    with patch.object(dist, "all_reduce", side_effect=AssertionError("equal tensors are sent")):
        make_equal(model, [optimizer], scaler, None)
    loops.same(values(model, optimizer), found)


def with_sick_replica(rank: int, workers: int) -> None:
    model, optimizer = trained_alone(rank)
    before = loops.everywhere(values(model, optimizer), workers)
    if rank == 0:
        next(iter(optimizer.state.values()))["exp_avg"][0, 0] = torch.nan
    make_equal(model, [optimizer], None, None)
    loops.close(values(model, optimizer), [(second + third) / 2 for _, second, third in zip(*before, strict=True)])


def with_other_states(rank: int, workers: int) -> None:
    model, optimizer = trained_alone(rank)
    first, second, third, *_ = model.parameters()
    optimizer.state[first] = {"codes": torch.full((5,), rank + 1, dtype=torch.uint8), "scale": torch.ones(2) + rank}
    wanted = loops.everywhere([optimizer.state[p]["exp_avg"].clone() for p in (second, third)], workers)
    del optimizer.state[third if rank else second]
    make_equal(model, [optimizer], None, None)
    assert optimizer.state[first]["codes"].eq(1).all() and optimizer.state[first]["scale"].eq(1).all()
    loops.same([optimizer.state[p]["exp_avg"] for p in (second, third)], [wanted[1][0], wanted[0][1]])


@pytest.mark.parametrize("case", [averaged, with_sick_replica, with_other_states])
def test_replicas_become_equal(pool: Pool, case: Any) -> None:
    pool.run(case, 3)


def with_partitioned_states(rank: int, workers: int) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = loops.mlp()
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
    loops.step(model, optimizer, rank, 0)
    before = values(model, optimizer.optim)
    make_equal(model, [optimizer, optimizer.optim], None, None)
    loops.same(values(model, optimizer.optim), before)


@pytest.mark.slow
def test_partitioned_states_stay(pool: Pool) -> None:
    pool.run(with_partitioned_states, 2)


def with_shards(rank: int, workers: int) -> None:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(loops.mlp(), mesh=mesh["shard"])
    optimizer = torch.optim.AdamW(model.parameters())
    loops.step(model, optimizer, rank, 0)
    weight = local_part(next(model.parameters()))
    wanted = sum(each[0] for each in loops.everywhere([weight.detach()], workers)[rank % 2 :: 2]) / 2
    if rank < 2:
        optimizer.state.popitem()
    make_equal(model, [optimizer], None, mesh["replicate"].get_group())
    loops.close([weight], [wanted])
    loops.same(values(model, optimizer), loops.everywhere(values(model, optimizer), workers)[rank % 2])
    loops.step(model, optimizer, rank, 1)


@pytest.mark.slow
def test_shards_become_equal(pool: Pool) -> None:
    pool.run(with_shards, 4)
