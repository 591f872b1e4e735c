"""Saving and resuming with a sharded model."""

import copy
from pathlib import Path
from typing import Any

import loops
import pytest
import sharded
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from checkpoint_guide import without_a_tuple
from families import hold_store
from pool import Pool
from ports import free_port
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

import relaxc
from relaxc.attach.attached_plan import AttachedPlan
from relaxc.base.torch_compat.sharded_parameter import as_dtensor, is_sharded

pytestmark = pytest.mark.slow

PLAN = """
relax gradients for ndim < 2 { delay = 1, compensate = none }
relax gradients for "first.*" { compress = 8bit, feedback = both }
relax with powersgd for "hidden.*" { r = 3, compress = 8bit }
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


def distributed_state(model: nn.Module, optimizer: torch.optim.Optimizer, mesh: DeviceMesh) -> dict[str, Any]:
    """Return the state for torch.distributed.checkpoint. With local steps, each replica has its own state."""
    weights, moments = get_state_dict(model, optimizer)
    replica = mesh.get_local_rank("replicate")
    return {f"model{replica}": weights, f"optimizer{replica}": moments}


def save(rank: int, _workers: int, folder: Path) -> list[torch.Tensor]:
    """Save in three ways after some steps. Return the weights after some more."""
    mesh = sharded.make_mesh()
    model, optimizer, relaxed = attach(mesh, 2)
    train(model, optimizer, mesh, 0)
    loops.save(folder / f"{rank}.pt", model, optimizer)
    plan = {f"relaxed{rank}": (relaxed.state_dict(),)}
    dcp.save(distributed_state(model, optimizer, mesh) | plan, checkpoint_id=folder / "distributed")
    dcp.save({"relaxed": relaxed}, checkpoint_id=folder / "keys")
    train(model, optimizer, mesh, STEPS)
    relaxed.detach()
    return sharded.full_weights(model)


def resume(rank: int, _workers: int, folder: Path, files: int) -> list[torch.Tensor]:
    """Resume from the files of the first `files` ranks."""
    mesh = sharded.make_mesh()
    model, optimizer, relaxed = attach(mesh, 2)
    weights, state = torch.load(folder / f"{rank % files}.pt", weights_only=True)
    parameters = dict(model.named_parameters())
    model.load_state_dict({name: on_mesh_of(parameters[name], value) for name, value in weights.items()})
    for position, moments in state["state"].items():
        parameter = optimizer.param_groups[0]["params"][position]
        moments |= {name: on_mesh_of(parameter, value) for name, value in moments.items() if is_sharded(value)}
    optimizer.load_state_dict(state)
    assert relaxed.iterations == STEPS
    train(model, optimizer, mesh, STEPS)
    relaxed.detach()
    return sharded.full_weights(model)


def on_mesh_of(parameter: Any, value: Any) -> Any:
    """A DTensor in a file names the ranks that have saved it."""
    return as_dtensor(value.to_local(), parameter)


def resume_distributed(rank: int, _workers: int, folder: Path, shards: int) -> list[torch.Tensor]:
    """The plan's state fits only the same number of shards."""
    mesh = sharded.make_mesh(shards)
    model, optimizer = sharded.make(sharded.Setting(), mesh if shards == 2 else mesh["shard"])
    state = distributed_state(model, optimizer, mesh) | {f"relaxed{rank}": None}
    dcp.load(state, checkpoint_id=folder / "distributed")
    weights, moments, (plan,) = copy.deepcopy(state).values()  # attach overwrites the model's tensors
    relaxed = loops.plan(PLAN).attach(model, optimizer, group=mesh["replicate"])
    if shards == 2:
        relaxed.load_state_dict(plan)
    else:
        assert "other shards" in loops.refused("RX0606", lambda: relaxed.load_state_dict(plan))
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
    train(model, optimizer, mesh, STEPS)
    relaxed.detach()
    return sharded.full_weights(model)


def resume_without_a_tuple(_rank: int, _workers: int, folder: Path, has_recipe: bool) -> list[torch.Tensor]:
    model, optimizer, relaxed = attach(mesh := sharded.make_mesh(), 2)
    dcp.load(state := distributed_state(model, optimizer, mesh), checkpoint_id=folder / "distributed")
    weights, moments = state.values()
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
    if has_recipe:
        without_a_tuple(relaxed, folder / "keys")
    else:
        dcp.load({"relaxed": relaxed}, checkpoint_id=folder / "keys")
    train(model, optimizer, mesh, STEPS)
    relaxed.detach()
    return sharded.full_weights(model)


Checkpoint = tuple[Path, list[list[torch.Tensor]]]


@pytest.fixture(scope="module")
def checkpoint(pool: Pool, tmp_path_factory: pytest.TempPathFactory) -> Checkpoint:
    folder = tmp_path_factory.mktemp("sharded")
    return folder, pool.run(save, 4, folder)


def test_the_same_layout_resumes_with_the_same_bits(pool: Pool, checkpoint: Checkpoint) -> None:
    folder, expected = checkpoint
    for found in (pool.run(resume, 4, folder, 4), pool.run(resume_distributed, 4, folder, 2)):
        for weights, wanted in zip(found, expected, strict=True):
            loops.same(weights, wanted)


@pytest.mark.parametrize("has_recipe", [False, True])
def test_a_state_without_a_tuple_resumes_with_the_same_bits(
    pool: Pool, checkpoint: Checkpoint, has_recipe: bool
) -> None:
    folder, expected = checkpoint
    for weights, wanted in zip(pool.run(resume_without_a_tuple, 4, folder, has_recipe), expected, strict=True):
        loops.same(weights, wanted)


@pytest.mark.parametrize("processes", [2, 4])
def test_replicas_resume_from_the_files_of_the_first_one(pool: Pool, checkpoint: Checkpoint, processes: int) -> None:
    folder, expected = checkpoint
    found = pool.run(resume, processes, folder, 2)
    for weights, wanted in zip(found, expected, strict=False):
        loops.close(weights, wanted, tolerance=0.1)


def test_another_number_of_shards(pool: Pool, checkpoint: Checkpoint) -> None:
    """The plan starts anew from the saved weights."""
    folder, expected = checkpoint
    for replica, weights in enumerate(pool.run(resume_distributed, 2, folder, 1)):
        loops.close(weights, expected[2 * replica], tolerance=0.1)


def member(rank: int, _workers: int, folder: Path, ports: list[int]) -> tuple[int, int, list[torch.Tensor]]:
    """Resume in a run of two sharded members, save, and train on. Return the rank, the first iteration and the weights."""
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{ports[1 + rank // 2]}", rank=rank % 2, world_size=2)
    hold_store(rank, ports[0])
    membership = relaxc.membership(f"127.0.0.1:{ports[0]}", min_workers=2, sharded=True)
    model, optimizer = sharded.make(sharded.Setting(), init_device_mesh("cpu", (2,)))
    loops.load(folder / f"{rank}.pt", model, optimizer)
    relaxed = loops.plan(PLAN).attach(model, optimizer, membership=membership)
    first = relaxed.iterations
    while (t := relaxed.iterations) < STEPS + 3:
        optimizer.zero_grad()
        sharded.loss(model, sharded.batch(2 * membership.rank + rank % 2, t)).backward()
        optimizer.step()
        if relaxed.every(STEPS):
            loops.save(folder / f"{rank}.pt", model, optimizer)
    relaxed.detach()
    return membership.rank, first, sharded.full_weights(model)


def test_sharded_members_resume(pool: Pool, tmp_path: Path) -> None:
    runs = (pool.run(member, 4, tmp_path, [free_port() for _ in range(3)]) for _ in range(2))
    whole, resumed = (sorted(results, key=lambda result: result[0]) for results in runs)
    for (_, _, expected), (_, first, weights) in zip(whole, resumed, strict=True):
        assert first == STEPS
        loops.close(weights, expected, tolerance=0.1)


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
