"""The mock GPU finds planted mistakes, accepts their corrections, and fails where NCCL fails."""

import os
import time
from datetime import timedelta
from itertools import pairwise

import gpu
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from waiting import HANG

pytestmark = gpu.only_mock_gpu


def read_on_a_side_stream(rank: int, _workers: int, order: str) -> None:
    values, side = torch.ones(100, device=gpu.use_device(rank)), torch.cuda.Stream()
    if order == "event":
        side.wait_stream(torch.cuda.current_stream())
    if order == "host":
        torch.cuda.current_stream().synchronize()
    with torch.cuda.stream(side):
        values.sum()
    torch.cuda.synchronize()


@pytest.mark.parametrize("order", ["none", "event", "host"])
def test_streams_race_unless_they_are_ordered(order: str, pool: Pool) -> None:
    pool.run(read_on_a_side_stream, 1, order)
    assert [report[:15] for report in gpu.take_reports()] == ["race: aten::sum"] * (order == "none")


def free_while_in_use(rank: int, _workers: int, tells_allocator: bool) -> None:
    device, side = gpu.use_device(rank), torch.cuda.Stream()
    values = torch.ones(100, device=device)
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        values.sum()
    if tells_allocator:
        values.record_stream(side)
    del values
    for _ in range(5):
        torch.zeros(100, device=device)
    torch.cuda.synchronize()


@pytest.mark.parametrize("tells_allocator", [False, True])
def test_memory_that_is_freed_too_early_is_a_race(tells_allocator: bool, pool: Pool) -> None:
    pool.run(free_while_in_use, 1, tells_allocator)
    assert bool(gpu.take_reports()) != tells_allocator


def use_pinned_memory_too_early(rank: int, _workers: int) -> tuple[float, float, gpu.Counts]:
    values, pinned = torch.ones(4, device=gpu.use_device(rank)), torch.zeros(4).pin_memory()
    with gpu.counting() as counts:
        early = pinned.copy_(values, non_blocking=True).sum().item()
        torch.cuda.synchronize()
    late = pinned.sum().item()
    values.copy_(pinned, non_blocking=True)
    pinned.zero_()
    torch.cuda.synchronize()
    return early, late, counts


def test_the_host_must_wait_for_copies_of_pinned_memory(pool: Pool) -> None:
    counts = gpu.Counts(copies_to_host=1, bytes_to_host=16, host_waits=1)
    assert pool.run(use_pinned_memory_too_early, 1) == [(0, 4, counts)]
    (report,) = gpu.take_reports()
    assert report.startswith("race: the host writes pinned memory")


def run_collectives(rank: int, workers: int, nonblocking: str) -> None:
    os.environ["TORCH_NCCL_USE_COMM_NONBLOCKING"] = nonblocking
    device = gpu.use_nccl()
    own = torch.arange(workers, dtype=torch.float32, device=device) + rank
    total, first, part, received = own.clone(), own.clone(), own.new_empty(1), torch.empty_like(own)
    dist.all_reduce(total)
    dist.broadcast(first, 1)
    dist.reduce_scatter(part, list(own.split(1)), dist.ReduceOp.AVG)
    ring = [dist.P2POp(dist.isend, own, (rank + 1) % workers), dist.P2POp(dist.irecv, received, (rank - 1) % workers)]
    for work in dist.batch_isend_irecv(ring):
        work.wait()
    ranks = [None] * workers
    dist.all_gather_object(ranks, rank)
    del os.environ["TORCH_NCCL_USE_COMM_NONBLOCKING"]
    assert (total.tolist(), first.tolist(), part.item(), ranks) == ([3, 6, 9], [1, 2, 3], rank + 1, [0, 1, 2])
    assert received[0].item() == (rank - 1) % workers


def class_of_backend(_rank: int, _workers: int) -> str:
    device = gpu.use_nccl()
    return type(dist.group.WORLD._get_backend(device)).__name__


@pytest.mark.skipif(torch.__version__ < "2.16", reason="the default backend of older versions isn't nccl2")
def test_the_tests_run_with_nccl2(pool: Pool) -> None:
    assert pool.run(class_of_backend, 1) == ["ProcessGroupNCCL2"]


@pytest.mark.parametrize("nonblocking", ["0", "1"])
def test_collectives_of_nccl(nonblocking: str, pool: Pool) -> None:
    pool.run(run_collectives, 3, nonblocking)


def launch_on_two_communicators(rank: int, _workers: int, same_order: bool) -> None:
    device = gpu.use_nccl()
    groups = [dist.new_group(), dist.new_group()]
    for group in groups:
        dist.all_reduce(torch.ones(1, device=device), group=group)
    ordered = groups if same_order or rank == 0 else groups[::-1]
    for work in [dist.all_reduce(torch.ones(1, device=device), group=group, async_op=True) for group in ordered]:
        work.wait()
    torch.cuda.synchronize()


@pytest.mark.mock_nccl
@pytest.mark.parametrize("same_order", [False, True])
def test_ranks_must_launch_on_all_communicators_in_one_order(same_order: bool, pool: Pool) -> None:
    pool.run(launch_on_two_communicators, 2, same_order)
    assert {report.partition(":")[0] for report in gpu.take_reports()} == (set() if same_order else {"order"})


def time_operations(rank: int, _workers: int) -> list[float]:
    """Return the milliseconds of an operator, a copy to the host, a computation and an all-reduce."""
    device = gpu.use_nccl()
    values, pinned = torch.ones(1000, device=device), torch.zeros(1000).pin_memory()
    events = [torch.cuda.Event(enable_timing=True) for _ in range(5)]
    operations = [
        values.neg_,
        lambda: pinned.copy_(values, non_blocking=True),
        lambda: gpu.compute(0.003),
        lambda: dist.all_reduce(values),
    ]
    dist.all_reduce(values)
    with gpu.settings(kernel_us=1000, copy_mbit=16, nccl_mbit=8, nccl_latency_us=500), gpu.held_back():
        events[0].record()
        for operation, event in zip(operations, events[1:], strict=True):
            operation()
            event.record()
        assert not torch.cuda.current_stream().query()
    return [start.elapsed_time(end) for start, end in pairwise(events)]


@pytest.mark.mock_nccl
def test_events_report_the_durations_of_the_settings(pool: Pool) -> None:
    first, second = pool.run(time_operations, 2)
    assert first[:3] == second[:3] == pytest.approx([1, 2, 3])
    assert min(first[3], second[3]) == pytest.approx(4.5), "only the rank that comes last doesn't wait for the other"


def lose_a_silent_peer(rank: int, _workers: int) -> None:
    device = gpu.use_nccl("cpu:gloo,cuda:nccl")
    group, values = dist.new_group(backend="nccl", timeout=timedelta(seconds=HANG)), torch.ones(2, device=device)
    dist.all_reduce(values, group=group)
    torch.cuda.synchronize()
    if rank == 1:
        group.abort()
    dist.all_reduce(torch.zeros(1))
    if rank == 0:
        with gpu.settings(silent_peers=True):
            dist.all_reduce(values, group=group)
            doubled = values * 2  # the host runs ahead of the stream
            time.sleep(0.1)
            assert not torch.cuda.current_stream().query()
            group.abort()
        assert doubled.isnan().all()


@pytest.mark.mock_nccl
def test_a_stream_stands_still_until_the_abort_and_then_has_garbage(pool: Pool) -> None:
    pool.run(lose_a_silent_peer, 2)
