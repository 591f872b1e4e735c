"""Each wait between streams is needed, and the mock GPU notices if it is missing."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import gpu
import loops
import many_buckets
import pytest
import sharded
import torch
import torch.distributed as dist
from pool import Pool
from torch.distributed.device_mesh import init_device_mesh
from wait_removal import Wait, count_in_source_of_runtime, removed, waits_of_python, waits_of_runtime
from waiting import until

from relaxc.build import native
from relaxc.build.runtime_library import build_runtime

# An abort of the real NCCL waits for the whole device, which would hide the removal of a wait that follows it.
pytestmark = [gpu.only_mock_gpu, pytest.mark.mock_nccl]


def train(rank: int, _workers: int, spec: str, options: dict[str, Any], wait: Wait | None) -> set[int]:
    """Return the places of the waits that were reached."""
    device = gpu.use_device(rank)
    model, data = loops.mlp().to(device), tuple(part.to(device) for part in loops.batch(rank, 0))
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer, **options)
    with removed(wait) as reached:
        for iteration in range(8):
            loops.loss(model, data).backward()
            optimizer.step()
            optimizer.zero_grad()
            if iteration == 5:
                relaxed.load_state_dict(relaxed.state_dict())
        relaxed.detach()
    torch.cuda.synchronize()
    return reached


def drop_a_result(rank: int, workers: int, polls: bool, wait: Wait | None) -> set[int]:
    """A buffer is written again, and nobody has waited for the result of its exchange."""
    values = torch.ones(4, device=gpu.use_device(rank))
    library = native.DeviceLibrary(None, values.device, b"", [])
    engine = native.Engine(native.Channel(dist.new_group()), rank, workers, 0, None, gpu.Callbacks(), device=library)
    exchange = engine.make_exchange([native.Piece(0, sum=values)])
    with removed(wait) as reached:
        engine.start(exchange, 0)
        if polls:
            until(lambda: engine.is_done(exchange))
        else:
            engine.wait_reusable(exchange)
        values.zero_()
    engine.stop()
    torch.cuda.synchronize()
    return reached


def load_an_earlier_state(rank: int, _workers: int, wait: Wait | None) -> set[int]:
    """The load writes the buffers of a delayed exchange whose result nobody has read."""
    device = gpu.use_device(rank)
    model, data = loops.mlp().to(device), tuple(part.to(device) for part in loops.batch(rank, 0))
    relaxed = loops.attach(gpu.FAMILIES["delayed"], model)
    with removed(wait) as reached:
        for _ in range(3):
            state = relaxed.state_dict()
            loops.loss(model, data).backward()
            loops.idle_step(relaxed)
        relaxed.load_state_dict(state)
        relaxed.detach()
    torch.cuda.synchronize()
    return reached


def interrupt(_argument: object) -> None:
    dist.barrier()  # A slower process would otherwise raise the error of a lost worker.
    raise InterruptedError


def on_a_side_stream(rank: int, _workers: int, wait: Wait | None) -> set[int]:
    """An exception interrupts the second pass. Its gradients are written again after the plan has stopped."""
    with removed(wait) as reached:
        with many_buckets.attached(gpu.use_device(rank), "nccl") as (model, relaxed):
            # The CPU would wait for the norms, which could hide a race.
            with patch("relaxc.worker.exchange.equilibration.measures_norms", return_value=False):
                many_buckets.step(model, relaxed, 0)
            model.weights[1].register_hook(interrupt)
            with pytest.raises(InterruptedError):
                model(1).backward()
        model.zero_grad(set_to_none=False)
    torch.cuda.synchronize()
    return reached


def give_up_too_early(rank: int, _workers: int, wait: Wait | None) -> set[int]:
    """A worker fails after the first bucket has been sent, and the CPU's wait for the kernels times out."""
    with removed(wait) as reached, many_buckets.attached(gpu.use_device(rank), "nccl") as (model, relaxed):
        for iteration in range(2):
            many_buckets.step(model, relaxed, iteration)
        side = relaxed._worker.connection.side_stream
        with (
            patch.object(side, "gather_earlier_bucket", interrupt),
            patch.object(side, "_failures", has_failed=True),
            patch.object(native.Engine, "give_up"),
            patch.object(side._gradients, "buckets", side._gradients.buckets[:1]),  # The others were not launched.
            pytest.raises(InterruptedError),
        ):
            model(2).backward()
        model.zero_grad(set_to_none=False)
        torch.cuda.synchronize()
        dist.barrier()
    return reached


def with_two_roots(rank: int, workers: int, wait: Wait | None) -> set[int]:
    """One bucket has the gradients of two roots of FSDP."""
    gpu.use_nccl()
    mesh = init_device_mesh("cuda", (workers, 1), mesh_dim_names=("replicate", "shard"))
    model, data = sharded.with_two_roots(mesh), tuple(part.cuda() for part in loops.batch(rank, 0))
    relaxed = loops.attach(gpu.FAMILIES["exact"], model, group=mesh["replicate"])
    with removed(wait) as reached:
        for _ in range(3):
            model.zero_grad()
            loops.loss(model, (data[0].requires_grad_(), data[1])).backward()
            loops.idle_step(relaxed)
        relaxed.detach()
    torch.cuda.synchronize()
    return reached


Run = tuple[Callable[..., set[int]], int, *tuple[Any, ...]]
RUNS: list[Run] = [
    *((train, 1, gpu.FAMILIES[family], {}) for family in ("compressed", "delayed")),
    (load_an_earlier_state, 1),
    (train, 2, gpu.FAMILIES["compressed"], {"offload": True}),
    *((train, 2, gpu.FAMILIES[family], {}) for family in ("delayed", "diloco", "gossip", "asynchronous")),
    (train, 2, gpu.FAMILIES["delayed"], {"transport": "nccl"}),
    *((drop_a_result, 2, polls) for polls in (False, True)),
    (on_a_side_stream, 4),
    (give_up_too_early, 4),
    (with_two_roots, 2),
]
"""The arguments of `pool.run`. One worker sends nothing through the CPU, so no wait of the CPU hides a race."""
SIDE_STREAM_MODULES = ("side_stream", "connection_threads", "gradients", "intra_host_sliced_mean")
"""Only the runs with a side stream reach the waits of these modules."""


def test_removing_any_wait_between_streams_gives_a_race(pool: Pool) -> None:
    waits = waits_of_runtime(build_runtime())
    assert len(waits) == count_in_source_of_runtime(), "the runtime must be built with -O0: leave CXX unset"
    reached = [set().union(*pool.run(*run, None)) for run in RUNS]
    assert not gpu.take_reports()

    def gives_race(wait: Wait, run: Run) -> bool:
        pool.run(*run, wait)
        return any(report.startswith("race") for report in gpu.take_reports())

    unnoticed = []
    for wait in waits + waits_of_python():
        runs = [run for run, places in zip(RUNS, reached, strict=True) if wait.path or wait.place in places]
        if wait.path and wait.path.stem in SIDE_STREAM_MODULES:
            runs = [run for run in runs if run[0] in (on_a_side_stream, give_up_too_early)]
        if wait.path and wait.path.stem == "parameter_hooks":
            runs = [run for run in runs if run[0] is with_two_roots]
        first = next((run for run in runs if gives_race(wait, run)), None)
        print(f"{wait.name}: reached by {len(runs)} runs; a race in {first}")
        if first is None:
            unnoticed.append(wait.name)
    assert not unnoticed, "delete these waits, or add a run that needs them"
