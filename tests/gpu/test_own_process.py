"""What a plan does to the CUDA state of its process. Each test needs new workers that have not used a GPU."""

import gc
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import gpu
import loops
import pytest
import torch
from pool import Pool
from simulated_link import TORCH, simulated_link
from torch import nn

import relaxc

ALLOCATOR = """
#include <stddef.h>
int cudaMalloc(void**, size_t);
void* take(size_t bytes, int device, void* stream) { void* memory = 0; cudaMalloc(&memory, bytes); return memory; }
void keep(void* memory, size_t bytes, int device, void* stream) {}
"""


@pytest.fixture
def new_pool() -> Iterator[Pool]:
    workers = Pool()
    yield workers
    workers.close()


def step(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    optimizer.zero_grad()
    loops.loss(model, [part.cuda() for part in loops.batch(rank, 0)]).backward()
    optimizer.step()


def with_own_allocator(rank: int, _workers: int, library: str) -> list[str]:
    torch.cuda.change_current_allocator(torch.cuda.CUDAPluggableAllocator(library, "take", "keep"))
    with simulated_link("ab", 1.0) as link:
        model = relaxc.DistributedDataParallel(loops.mlp().to(gpu.use_device(rank)))
        optimizer = loops.sgd(model)
        for _ in range(12):
            step(model, optimizer, rank)
            assert link.plan == TORCH
    return link.lines


@gpu.only_mock_gpu
def test_a_script_with_its_own_allocator_stays_with_torch(new_pool: Pool, tmp_path: Path) -> None:
    library = str(tmp_path / "allocator.so")
    subprocess.run(["g++", "-shared", "-fPIC", "-xc", "-", "-o", library], input=ALLOCATOR, text=True, check=True)
    (line,) = new_pool.run(with_own_allocator, 2, library)[0]
    assert "stays with torch's DDP, since the script has replaced torch's CUDA allocator" in line


def gpus_with_context(rank: int, _workers: int, family: str, detaches: bool) -> list[int]:
    model = loops.mlp().to(gpu.use_nccl() if family == "exact" else gpu.use_device(rank))
    relaxed = loops.plan(gpu.FAMILIES[family]).attach(model, optimizer := loops.sgd(model))
    for _ in range(12):
        step(model, optimizer, rank)
        torch.distributed.barrier()  # Asynchronous workers then find each other.
    if detaches:
        relaxed.detach()
    del model, optimizer, relaxed
    gc.collect()
    for thread in threading.enumerate():
        if thread.name == "relaxc delivery":
            thread.join()
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]


@pytest.mark.parametrize("family", ["compressed", "diloco", "asynchronous"])
def test_a_process_has_a_context_only_on_its_own_gpu(new_pool: Pool, family: str) -> None:
    gpu.needs_devices(2)
    assert new_pool.run(gpus_with_context, 2, family, True) == [[0], [1]]


@pytest.mark.parametrize("family", ["exact", "delayed", "diloco", "asynchronous"])
def test_a_freed_model_leaves_no_context_on_another_gpu(new_pool: Pool, family: str) -> None:
    """Up to torch 2.15, a thread that frees an event selects GPU 0. `make test-versions` runs this with that version."""
    gpu.needs_devices(2)
    assert new_pool.run(gpus_with_context, 2, family, False) == [[0], [1]]
