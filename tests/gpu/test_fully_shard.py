"""Models that FSDP2 has sharded, with its own streams and NCCL groups: 2 replicas of 2 shards."""

from functools import partial
from pathlib import Path

import gpu
import loops
import pytest
import sharded
import torch
from pool import Pool
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy
from worker_processes import plan_of


def train(spec: str, mesh: DeviceMesh, folder: Path | None = None) -> list[torch.Tensor]:
    """Return the whole weights after four iterations. With a folder, a new model resumes from there after two."""
    for iterations in (range(2), range(2, 4)) if folder else (range(4),):
        model, optimizer = sharded.make(sharded.Setting(), mesh["shard"])
        relaxed = loops.plan(spec).attach(model, optimizer, group=mesh["replicate"])
        uses_nccl = mesh.device_type == "cuda" and loops.plan(spec).manifest.only_compresses_gradients
        assert relaxed.stats()["transport"] == ("nccl" if uses_nccl else "gloo")
        if folder:
            loops.load(folder / f"{mesh.get_rank()}.pt", model, optimizer)
        assert relaxed.iterations == iterations.start
        for iteration in iterations:
            optimizer.zero_grad()
            sharded.loss(model, sharded.batch(mesh.get_rank(), iteration).to(mesh.device_type)).backward()
            optimizer.step()
        if folder and iterations.start == 0:
            loops.save(folder / f"{mesh.get_rank()}.pt", model, optimizer)
        relaxed.detach()
    return [weight.cpu() for weight in sharded.full_weights(model)]


def compare_with_cpu(_rank: int, _workers: int, family: str, folder: Path) -> None:
    spec = gpu.FAMILIES[family]
    wanted = train(spec, sharded.make_mesh())
    gpu.use_nccl()
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    found = train(spec, mesh)
    loops.close(found, wanted, 1e-5 if gpu.IS_MOCK else 0.01)  # AdamW uses other operators on a GPU
    loops.same(train(spec, mesh, folder), found)


@pytest.mark.parametrize("family", [family for family in gpu.FAMILIES if family != "asynchronous"])
def test_a_sharded_model_trains_and_resumes_as_on_the_cpu(family: str, pool: Pool, tmp_path: Path) -> None:
    pool.run(compare_with_cpu, 4, family, tmp_path)


def beside_fsdp(rank: int, _workers: int, spec: str) -> None:
    """The model has several buckets, and with the odd width the shards have different sizes."""
    gpu.use_nccl()
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    weights = []
    for transport in ("nccl", "gloo"):
        model, optimizer = sharded.make(sharded.Setting(partial(sharded.Net, 47)), mesh)
        relaxed = plan_of(spec).attach(model, optimizer, group=mesh["replicate"], transport=transport)
        for iteration in range(3):
            optimizer.zero_grad()
            sharded.loss(model, sharded.batch(rank, iteration).cuda()).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        assert relaxed.stats()["transport"] == transport
        relaxed.detach()
        weights.append([weight.cpu() for weight in sharded.full_weights(model)])
    loops.same(*weights)


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize("spec", ["relax gradients", "relax gradients { compress = quadratic }"])
def test_buckets_go_over_nccl_between_the_calls_of_fsdp(spec: str, pool: Pool) -> None:
    """The mock GPU reports a race between streams, and the mock NCCL reports ranks that launch in different orders."""
    pool.run(beside_fsdp, 4, spec)


def with_a_spike(rank: int, _workers: int, spec: str, passes: int) -> tuple[float, int]:
    gpu.use_nccl()
    mesh = init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    return sharded.with_a_spike(rank, spec, mesh["shard"], passes, group=mesh["replicate"])


@pytest.mark.parametrize(("family", "passes"), [("local", 1), ("diloco", 2)])
def test_no_shard_applies_a_spike_if_another_has_nan(pool: Pool, family: str, passes: int) -> None:
    for weight, skipped in pool.run(with_a_spike, 4, gpu.FAMILIES[family], passes):
        assert weight < 1 and skipped == 1


def test_replicas_of_one_shard_have_the_bits_of_a_whole_model(pool: Pool) -> None:
    pool.run(sharded.compare_with_unsharded, 2, "cuda")


def offloaded(workers: int) -> tuple[torch.nn.Module, torch.optim.Optimizer, DeviceMesh]:
    gpu.use_nccl()
    mesh = init_device_mesh("cuda", (workers, 1), mesh_dim_names=("replicate", "shard"))
    return *sharded.make(sharded.Setting(options={"offload_policy": CPUOffloadPolicy()}), mesh), mesh


def offloaded_gradients(rank: int, workers: int, passes: int) -> None:
    model, optimizer, mesh = offloaded(workers)
    relaxed = loops.plan(loops.EXACT).attach(model, optimizer, group=mesh["replicate"])
    torch.manual_seed(3)
    whole = sharded.Net()
    for iteration in range(passes):
        sharded.loss(model, sharded.batch(rank, iteration).cuda()).backward()
        sharded.loss(whole, torch.cat([sharded.batch(each, iteration) for each in range(workers)])).backward()
    loops.close([parameter.grad.to_local() for parameter in model.parameters()], loops.gradients(whole), 1e-3)
    relaxed.detach()


@pytest.mark.parametrize("passes", [1, 2])
def test_a_plan_gets_offloaded_gradients_only_after_their_copy(pool: Pool, passes: int) -> None:
    pool.run(offloaded_gradients, 2, passes)


def offloaded_consensus(rank: int, workers: int) -> None:
    model, optimizer, mesh = offloaded(workers)
    relaxed = loops.plan(gpu.FAMILIES["local"]).attach(model, optimizer, group=mesh["replicate"])
    sharded.loss(model, sharded.batch(rank, 0).cuda()).backward()
    optimizer.step()
    inputs = sharded.batch(0, 1).cuda()
    with torch.no_grad():
        own = model(inputs).cpu()
        with relaxed.consensus():
            average = model(inputs).cpu()
        before = model(inputs)
        with relaxed.consensus():
            within = model(inputs)
    loops.same([before.cpu(), within.cpu()], [own, average])
    relaxed.detach()


def test_consensus_swaps_offloaded_weights_only_after_their_copy(pool: Pool) -> None:
    """The script reads the results of its passes late, so FSDP may still be copying the weights to the GPU."""
    pool.run(offloaded_consensus, 2)


def with_two_roots(rank: int, workers: int, spec: str) -> None:
    gpu.use_nccl()
    mesh = init_device_mesh("cuda", (workers, 1), mesh_dim_names=("replicate", "shard"))
    model, whole = sharded.with_two_roots(mesh), loops.mlp()
    relaxed = loops.attach(spec, model, group=mesh["replicate"])
    for iteration in range(3):
        model.zero_grad()
        inputs, targets = (part.cuda() for part in loops.batch(rank, iteration))
        loops.loss(model, (inputs.requires_grad_(), targets)).backward()
        wanted = loops.mean_alone(whole, workers, partial(loops.backward, iteration=iteration))
        loops.close([parameter.grad.to_local().cpu() for parameter in model.parameters()], wanted, 0.01)
        loops.idle_step(relaxed)
    relaxed.detach()


@pytest.mark.parametrize("family", ["exact", "compressed"])
def test_a_bucket_waits_for_the_streams_of_all_roots(pool: Pool, family: str) -> None:
    pool.run(with_two_roots, 2, gpu.FAMILIES[family])
