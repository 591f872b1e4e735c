"""attach(offload=True): the same bits, no waits in backward(), and next to no memory on the device."""

from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

import gpu
import loops
import pytest
import sharded
import torch
import torch.distributed as dist
from fixed_gradients import SPECS, gradient, model_of, plan_of
from log_lines import warned
from pool import Pool
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import relaxc
from relaxc.worker.checks.drift import make_sketch

SHAPES = {"a": (9, 37), "b": (1,), "images": (4, 3, 2, 2), "empty": (0,), "sometimes": (130,)}
BLOCK = 512
"""The bytes to which torch rounds each allocation on the device."""
FAMILIES = {
    "exact": "relax gradients",
    "compressed": "relax gradients for ndim < 2\nrelax gradients { compress = quadratic }",
    "delayed": "relax gradients { compress = 4bit, delay = 1 }",
    "local steps": "relax weights { every = 2 }",
    "DiLoCo": "relax updates { every = 2, compress = 4bit, delay = 1 }",
    "late updates": "relax with late_updates",
    "gossip": SPECS["choco"],
    "asynchronous": SPECS["asynchronous"],
    "in backward": "algorithm a { grad = mean(2 * grad, compress = 8bit)  step }\nrelax with a",
    "in the step": "algorithm a { weight -= lr * mean(grad, compress = 8bit) }\nrelax with a",
    "optimizer state": "algorithm a { step  weight = mean(weight - optimizer.momentum_buffer / 64) }\nrelax with a",
}


def as_bytes(tensors: Any) -> bytes:
    return b"".join(t.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes() for t in tensors)


def train(rank: int, spec: str, device: Any, offload: bool, scaled: bool = False) -> list[bytes]:
    """Accumulate, drop a pass, leave a parameter unused, and load a checkpoint. All factors are powers of two, so that
    the optimizer rounds alike on all devices. With a GradScaler, one gradient overflows."""
    model = model_of(SHAPES).to(device, memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6, momentum=0.5 * ("momentum" in spec))
    scaler = torch.amp.GradScaler(torch.device(device).type, growth_interval=2, enabled=scaled)
    relaxed = plan_of(spec, SHAPES).attach(model, optimizer, offload=offload, scaler=scaler)

    def backward(iteration: int, factor: float = 1.0) -> None:
        used = [p for name, p in model.items() if name != "sometimes" or iteration % 3 == rank]
        loss = sum((p * gradient(rank, iteration, p, n)).sum() for n, p in enumerate(used))
        scaler.scale(loss * factor).backward()

    found = []
    for iteration in range(6):
        repeats = spec.startswith("relax gradients") and "delay" not in spec and iteration in (3, 4)
        if repeats:
            backward(iteration + 10)
        optimizer.zero_grad(set_to_none=iteration != 4)
        if repeats:
            backward(iteration + 20)
        with relaxed.no_sync():
            backward(iteration + 30)
        backward(iteration, torch.inf if scaled and (rank, iteration) == (1, 2) else 1.0)
        scaler.step(optimizer)
        scaler.update()
        found.append(as_bytes(model.values()))
        if iteration == 3 and "async" not in spec:
            relaxed.load_state_dict(relaxed.state_dict())
    with relaxed.consensus():
        found.append(as_bytes(model.values()))
    relaxed.detach()
    return found


def compare(rank: int, _workers: int, spec: str, scaled: bool) -> None:
    device, wanted = gpu.use_device(rank), train(rank, spec, "cpu", False, scaled)
    with gpu.counting() as counts:
        assert train(rank, spec, device, True, scaled) == wanted
    assert counts.launches == 0
    assert train(rank, spec, device, rank == 1, scaled) == wanted


@pytest.mark.parametrize("family", FAMILIES)
def test_all_workers_or_one_offload_with_the_bits_of_the_cpu(family: str, pool: Pool) -> None:
    pool.run(compare, 2, FAMILIES[family], False)


@pytest.mark.parametrize("family", ["delayed", "DiLoCo", "in backward"])
def test_offload_with_a_grad_scaler(family: str, pool: Pool) -> None:
    pool.run(compare, 2, FAMILIES[family], True)


def unusual_loop(rank: int, spec: str, device: torch.device, offload: bool) -> bytes:
    """Train in bf16, keep the graph of the gradients, and clip them."""
    model = loops.mlp().to(device, torch.bfloat16)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer, offload=offload)
    for iteration in range(4):
        optimizer.zero_grad()
        x = loops.batch(rank, iteration)[0].to(device, torch.bfloat16)
        model(x).square().sum().backward(create_graph=iteration == 1)
        if iteration >= 2:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1, foreach=False)
        optimizer.step()
    relaxed.detach()
    return as_bytes(model.parameters())


def compare_unusual_loops(rank: int, _workers: int, spec: str) -> None:
    device = gpu.use_device(rank)
    assert unusual_loop(rank, spec, device, True) == unusual_loop(rank, spec, device, False)


@pytest.mark.parametrize("family", ["compressed", "in the step"])
def test_offload_with_bf16_clipping_and_a_graph_of_the_gradients(family: str, pool: Pool) -> None:
    pool.run(compare_unusual_loops, 2, FAMILIES[family])


def with_matrices(rank: int, _workers: int) -> None:
    device, spec = gpu.use_device(rank), "relax with powersgd { r = 2 }"
    wanted = train(rank, spec, "cpu", False, scaled=True)
    with nullcontext() if rank == 1 else warned("rank 0: this worker goes on with offload=True"):
        assert train(rank, spec, device, rank == 1, scaled=True) == wanted


def test_all_workers_offload_matrices_if_one_does(pool: Pool) -> None:
    pool.run(with_matrices, 2)


def counts_in_hooks(rank: int, _workers: int, spec: str) -> list[gpu.Counts]:
    """Return the counts from the start of each backward pass to its last hook."""
    device = gpu.use_device(rank)
    model = nn.Sequential(*(nn.Linear(520, 520) for _ in range(6))).to(device)  # several buckets
    optimizer, found = torch.optim.SGD(model.parameters(), lr=0.01), []
    relaxed = relaxc.compile(spec, model=model).attach(model, optimizer, offload=True)
    for _ in range(3):
        optimizer.zero_grad()
        x = torch.ones(1, 520, device=device, requires_grad=True)
        loss = model(x * 1).sum()  # the product delays the hook of x until all parameters have their gradients
        with ExitStack() as hooks:
            x.register_hook(lambda _gradient, hooks=hooks: hooks.close())
            found.append(hooks.enter_context(gpu.counting()))
            loss.backward()
        optimizer.step()
    relaxed.detach()
    return found


@gpu.only_mock_gpu
@pytest.mark.parametrize("family", ["exact", "compressed", "delayed", "in backward", "DiLoCo"])
def test_gradients_are_copied_on_a_side_stream_and_no_hook_waits(family: str, pool: Pool) -> None:
    """DiLoCo reads no gradient, so it copies none."""
    parameters, elements = (0, 0) if family == "DiLoCo" else (12, 6 * 521 * 520)
    for counts in pool.run(counts_in_hooks, 2, FAMILIES[family])[0]:
        assert (counts.host_waits, counts.bytes_to_host) == (0, 4 * elements)
        assert counts.stream_waits >= parameters


def peak_of(work: Callable[[], object]) -> int:
    torch.cuda.reset_peak_memory_stats()
    work()
    return torch.cuda.max_memory_allocated()


def added_bytes(rank: int, _workers: int, spec: str, folder: Path) -> dict[str, float]:
    """Return the bytes for each parameter that each use of the plan adds on the device. One tensor has most of them."""
    shapes, device = {"large": (2000, 1000), "small": (7,)}, gpu.use_device(rank)
    model = model_of(shapes).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6, foreach=False)
    given = [gradient(rank, 0, p, 0) for p in model.values()]

    def steps() -> None:
        for _ in range(4):
            optimizer.zero_grad(set_to_none=False)
            torch.autograd.backward(list(model.values()), given)
            optimizer.step()

    def consensus() -> None:
        with plans[0].consensus():
            pass

    def resume() -> None:
        steps()
        for item, state in zip((model, optimizer), torch.load(folder / f"{rank}.pt", map_location="cpu"), strict=True):
            item.load_state_dict(state)
        steps()

    plans = []
    uses: dict[str, Callable[[], object]] = {
        "attach": lambda: plans.append(plan_of(spec, shapes).attach(model, optimizer, offload=True)),
        "steps": steps,
        "consensus": consensus,
        "metrics": lambda: (make_sketch(list(model.values()), 0), plans[0].metrics()),
        "save": lambda: loops.save(folder / f"{rank}.pt", model, optimizer),
        "resume": resume,
    }
    steps()  # makes the gradients
    at_rest = torch.cuda.memory_allocated()
    added = {name: (peak_of(use) - at_rest) / 2e6 for name, use in uses.items()}
    plans[0].detach()
    return added


@pytest.mark.parametrize("family", ["exact", "delayed", "DiLoCo", "asynchronous", "in the step"])
def test_offload_adds_at_most_half_a_byte_for_each_parameter(family: str, pool: Pool, tmp_path: Path) -> None:
    for added in pool.run(added_bytes, 2, FAMILIES[family], tmp_path):
        assert max(added.values()) <= 0.5, added


def sharded_replicas(rank: int, _workers: int, spec: str, folder: Path) -> None:
    device = gpu.use_nccl("cpu:gloo,cuda:nccl")
    mesh, weights = init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard")), []
    for offload in (False, True):
        torch.manual_seed(3)
        model = sharded.shard(sharded.Net(width=15).to(device), mesh["shard"])
        optimizer, plan = loops.sgd(model), relaxc.compile(spec, model=model)
        # A checksum on the GPU takes a BLOCK for each tensor, which is as much as a copy of this small model.
        relaxed = plan.attach(model, optimizer, group=mesh["replicate"], offload=offload, check_every=0)
        for iteration in range(5):
            optimizer.zero_grad()
            sharded.loss(model, sharded.batch(rank, iteration).to(device)).backward()
            optimizer.step()
            if offload and iteration == 2:
                assert all(value.is_cpu for value in relaxed.state_dict().values() if isinstance(value, torch.Tensor))
                loops.save(folder / f"{rank}.pt", model, optimizer)
        loops.load(folder / f"{rank}.pt", model, optimizer)
        for iteration in range(3, 5) if offload else ():  # These steps are made again.
            optimizer.zero_grad()
            sharded.loss(model, sharded.batch(rank, iteration).to(device)).backward()
            optimizer.step()
        relaxed.detach()
        weights.append(sharded.full_weights(model))
    loops.same(*weights)
    dist.barrier()


@pytest.mark.parametrize("family", ["compressed", "DiLoCo"])
def test_a_sharded_model_offloads_with_the_same_bits(family: str, pool: Pool, tmp_path: Path) -> None:
    pool.run(sharded_replicas, 4, FAMILIES[family], tmp_path)
