"""`relaxed.save()` and `relaxed.resume()` with a sharded model."""

from __future__ import annotations

import shutil
from pathlib import Path

import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from families import FAMILIES, hold_store
from pool import Pool
from ports import free_port
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

import relaxc
from relaxc.training.session import AttachedPlan

pytestmark = pytest.mark.slow

PLAN = """
relax gradients for ndim < 2 { delay = 1, compensate = none }
relax gradients for "first.*" { compress = 8bit, feedback = both }
relax updates { every = 3, compress = 4bit, momentum = 0.5 }
"""
STEPS = 4


def attach(mesh: DeviceMesh, shards: int) -> tuple[nn.Module, torch.optim.Optimizer, AttachedPlan]:
    model, optimizer = sharded.make(sharded.Setting(), mesh if shards == 2 else mesh["shard"])  # both are allowed
    return model, optimizer, loops.plan(PLAN).attach(model, optimizer, group=mesh["replicate"])


def train(model: nn.Module, optimizer: torch.optim.Optimizer, mesh: DeviceMesh, first: int) -> None:
    """A replica has the same batches with any number of shards."""
    for iteration in range(first, first + STEPS):
        x = sharded.batch(mesh.get_local_rank("replicate"), iteration)
        optimizer.zero_grad()
        sharded.loss(model, x.chunk(mesh["shard"].size())[mesh.get_local_rank("shard")]).backward()
        optimizer.step()


def save(_rank: int, _workers: int, folder: str) -> list[torch.Tensor]:
    """Save after some steps. Return the weights after some more."""
    mesh = sharded.make_mesh()
    model, optimizer, relaxed = attach(mesh, 2)
    train(model, optimizer, mesh, 0)
    relaxed.save(folder)
    train(model, optimizer, mesh, STEPS)
    relaxed.detach()
    return sharded.full_weights(model)


def resume(_rank: int, workers: int, folder: str, shards: int) -> list[torch.Tensor]:
    mesh = sharded.make_mesh(shards)
    model, optimizer, relaxed = attach(mesh, shards)
    assert relaxed.resume(folder) == STEPS
    train(model, optimizer, mesh, STEPS)
    relaxed.detach()
    return sharded.full_weights(model)


@pytest.fixture(scope="module")
def checkpoint(pool: Pool, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, list[list[torch.Tensor]]]:
    folder = str(tmp_path_factory.mktemp("sharded") / "checkpoint")
    return folder, pool.run(save, 4, folder)


def test_the_same_layout_resumes_with_the_same_bits(
    pool: Pool, checkpoint: tuple[str, list[list[torch.Tensor]]]
) -> None:
    folder, expected = checkpoint
    for weights, wanted in zip(pool.run(resume, 4, folder, 2), expected, strict=True):
        loops.same(weights, wanted)


def resume_from_own_disk(rank: int, workers: int, folder: str) -> list[torch.Tensor]:
    return resume(rank, workers, f"{folder}/{rank // 2}", 2)


def test_a_replica_without_files_receives_its_state(
    pool: Pool, checkpoint: tuple[str, list[list[torch.Tensor]]], tmp_path: Path
) -> None:
    folder, expected = checkpoint
    shutil.copytree(folder, tmp_path / "1")
    for weights, wanted in zip(pool.run(resume_from_own_disk, 4, str(tmp_path)), expected, strict=True):
        loops.same(weights, wanted)


def test_another_number_of_shards(pool: Pool, checkpoint: tuple[str, list[list[torch.Tensor]]]) -> None:
    """The compression errors of means, which belong to blocks of the old parts, are lost."""
    folder, expected = checkpoint
    for replica, weights in enumerate(pool.run(resume, 2, folder, 1)):
        loops.close(weights, expected[2 * replica], tolerance=0.01)


def test_another_number_of_replicas(pool: Pool, checkpoint: tuple[str, list[list[torch.Tensor]]]) -> None:
    folder, _ = checkpoint
    first, second = pool.run(resume, 2, folder, 2)
    loops.same(first, second)
    assert all(bool(w.isfinite().all()) for w in first)


def with_open_route(_rank: int, _workers: int, folder: str, shards: int) -> int:
    mesh = sharded.make_mesh(shards)
    model, optimizer = sharded.make(sharded.Setting(), mesh["shard"])
    relaxed = loops.plan(FAMILIES["compressed"]).attach(model, optimizer, group=mesh["replicate"])
    first = relaxed.resume(folder)
    train(model, optimizer, mesh, first)
    relaxed.save(folder)
    relaxed.detach()
    return first


def test_other_shards_together_with_the_route_of_two_replicas(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(with_open_route, 3, str(tmp_path), 1) == [0] * 3
    assert pool.run(with_open_route, 4, str(tmp_path), 2) == [STEPS] * 4


def member(rank: int, _workers: int, folder: str, ports: list[int]) -> tuple[int, int, list[torch.Tensor]]:
    """Resume in a run of two sharded members, save, and train on. Return the rank, the first iteration and the weights."""
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{ports[1 + rank // 2]}", rank=rank % 2, world_size=2)
    hold_store(rank, ports[0])
    membership = relaxc.membership(f"127.0.0.1:{ports[0]}", min_workers=2, sharded=True)
    model, optimizer = sharded.make(sharded.Setting(), init_device_mesh("cpu", (2,)))
    relaxed = loops.plan(PLAN).attach(model, optimizer, membership=membership)
    first = relaxed.resume(folder)
    while (t := relaxed.iterations) < STEPS + 3:
        optimizer.zero_grad()
        sharded.loss(model, sharded.batch(2 * membership.rank + rank % 2, t)).backward()
        optimizer.step()
        if relaxed.every(STEPS):
            assert relaxed.save(folder)
    relaxed.detach()
    return membership.rank, first, sharded.full_weights(model)


def test_sharded_members_resume_with_the_same_bits(pool: Pool, tmp_path: Path) -> None:
    runs = (pool.run(member, 4, str(tmp_path), [free_port() for _ in range(3)]) for _ in range(2))
    whole, resumed = (sorted(results, key=lambda result: result[0]) for results in runs)
    for (_, _, expected), (_, first, weights) in zip(whole, resumed, strict=True):
        assert first == STEPS
        loops.same(weights, expected)


def files_of_all_ranks(_rank: int, workers: int) -> None:
    """Ranks with different shards use the same keys, so a union of their states has the values of one of them."""
    mesh = sharded.make_mesh()
    model, optimizer, relaxed = attach(mesh, 2)
    train(model, optimizer, mesh, 0)
    files: list[dict[str, object]] = [{}] * workers
    dist.all_gather_object(files, relaxed.state_dict())
    relaxed.load_state_dict(files[dist.get_rank()])
    union = {key: value for file in files for key, value in file.items()}
    loops.refused("RX0606", lambda: relaxed.load_state_dict(union))
    relaxed.detach()


def test_files_of_different_shards_are_refused(pool: Pool) -> None:
    pool.run(files_of_all_ranks, 4)
