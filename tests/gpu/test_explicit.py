"""`relaxc.Exchange` and `relaxc.comm_hook` on GPUs, over NCCL."""

import os
import signal

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from explicit_ways import compare_ways
from log_lines import logged
from pool import Pool

import relaxc

SPEC = "four_bits"


def ways_over_nccl(rank: int, _workers: int, dtype: torch.dtype, ranks: list[int] | None) -> None:
    device = gpu.use_nccl()
    group = None if ranks is None else dist.new_group(ranks)
    if ranks is None or rank in ranks:
        with logged() as lines:
            compare_ways(SPEC, dtype, device, group)
        assert all("over NCCL" in line for line in lines if "attached" in line), lines


@pytest.mark.parametrize(
    ("dtype", "workers", "ranks"),
    [(torch.float32, 2, None), (torch.bfloat16, 3, [0, 2])],
    ids=["f32", "bf16, subgroup"],
)
def test_each_way_has_the_bits_of_the_wrapper(
    pool: Pool, dtype: torch.dtype, workers: int, ranks: list[int] | None
) -> None:
    pool.run(ways_over_nccl, workers, dtype, ranks)


def beside_other_calls(rank: int, _workers: int) -> None:
    """Two objects and the script's own all-reduce are in flight at once, from tensors of a side stream."""
    device = gpu.use_nccl()
    exchanges = [relaxc.Exchange(loops.plan(SPEC), torch.empty(size, device=device)) for size in (5000, 300)]
    with torch.cuda.stream(torch.cuda.Stream()):
        for _ in range(3):
            tensors = [torch.full((size,), float(rank), device=device) for size in (5000, 300)]
            works = [each.all_reduce(tensor, async_op=True) for each, tensor in zip(exchanges, tensors, strict=True)]
            dist.all_reduce(torch.ones(1, device=device))
            assert all(work.wait() for work in works)
            loops.close(tensors, [torch.full_like(tensor, 0.5) for tensor in tensors], 0.05)


@pytest.mark.parametrize("_nccl", ["real", pytest.param("mock", marks=pytest.mark.mock_nccl)])
def test_all_ranks_launch_asynchronous_calls_in_one_order(pool: Pool, _nccl: str) -> None:
    """The mock NCCL reports ranks that launch in different orders."""
    pool.run(beside_other_calls, 2)


def loses_peer(rank: int, _workers: int) -> None:
    gradient = torch.ones(5000, device=gpu.use_nccl())
    exchange = relaxc.Exchange(loops.plan(SPEC), gradient, timeout=120)
    exchange.all_reduce(gradient)
    dist.barrier()
    torch.cuda.synchronize()
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(RuntimeError, match=r"(?s)RX060[34].*rank 1"):
        exchange.all_reduce(gradient)


def test_a_lost_peer_raises_a_runtime_error(pool: Pool) -> None:
    pool.run(loses_peer, 2, failing=1)
