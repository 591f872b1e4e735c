"""Complete exchanges on a GPU give the bytes of the plan for CPUs, after each iteration and in the state of the
plan."""

import gc

import fixed_gradients
import gpu
import pytest
import torch
import torch.distributed as dist
from fixed_gradients import ITERATIONS, SHAPES, SPECS, model_of, train
from pool import Pool

import relaxc

LARGE = {"large": (1_000_003,), "matrix": (1024, 513), "small": (7,)}


def both(pool: Pool, workers: int, spec: str, shapes: dict[str, tuple[int, ...]]) -> None:
    on_cpu = pool.run(train, workers, spec, "cpu", shapes)
    on_card = pool.run(train, workers, spec, "cuda:0", shapes)
    for rank, (wanted, found) in enumerate(zip(on_cpu, on_card, strict=True)):
        assert [w == f for w, f in zip(wanted, found, strict=True)] == [True] * (ITERATIONS + 1), rank


@pytest.mark.parametrize("name", SPECS)
def test_two_ranks_share_a_card_over_gloo(name: str, pool: Pool) -> None:
    both(pool, 2, SPECS[name], SHAPES)


@pytest.mark.parametrize("name", ["bytegrad", "choco", "one_bit_adam"])
def test_large_tensors(name: str, pool: Pool) -> None:
    both(pool, 2, SPECS[name], LARGE)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64"])
def test_one_rank_in_other_types(dtype: str, pool: Pool) -> None:
    """A mean over one worker, with error feedback."""
    found = pool.run(typed, 1, dtype, "cuda:0")
    assert found == pool.run(typed, 1, dtype, "cpu")


def typed(rank: int, workers: int, dtype: str, device: str) -> bytes:
    model = model_of(LARGE).to(device, getattr(torch, dtype))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    spec = "relax gradients { compress = quadratic, feedback = worker }"
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    made = b""
    for iteration in range(2):
        optimizer.zero_grad()
        fixed_gradients.backward(model, rank, iteration)
        made += b"".join(p.grad.cpu().view(torch.uint8).numpy().tobytes() for p in model.values())
        optimizer.step()
    relaxed.detach()
    return made


def over_nccl(rank: int, workers: int, spec: str) -> tuple[list[bytes], gpu.Counts]:
    device = gpu.use_nccl()
    with gpu.counting() as counts:
        return train(rank, workers, spec, str(device), SHAPES), counts


@pytest.mark.parametrize("name", ["stochastic, late", "dct", "dense", "three exchanges"])
def test_over_nccl(name: str, pool: Pool) -> None:
    """Routes and codecs that no spec of the library has. A sum of more than two floats has no fixed order."""
    workers = 2 if name == "dense" else 3
    wanted = pool.run(train, workers, SPECS[name], "cpu", SHAPES)
    for (found, counts), of_cpu in zip(pool.run(over_nccl, workers, SPECS[name]), wanted, strict=True):
        assert found == of_cpu
        assert counts.nccl_launches > ITERATIONS or not gpu.IS_MOCK


def test_memory_is_checked_before_the_model_is_changed() -> None:
    gc.collect()
    torch.cuda.empty_cache()  # the check counts the memory that earlier tests have left in the cache as free
    model = torch.nn.Linear(3000, 3000, device="cuda")
    free, _ = torch.cuda.mem_get_info()
    filled = torch.empty(free - (8 << 20), dtype=torch.uint8, device="cuda")
    try:
        plan = relaxc.compile("relax with choco { gamma = 0.3 }")
        if not dist.is_initialized():
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        before = torch.cuda.memory_allocated()
        with pytest.raises(relaxc.errors.ModelError, match=r"RX0425: the plan needs \S+ MB on cuda:0 beside the model"):
            plan.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
        assert torch.cuda.memory_allocated() == before
    finally:
        del filled
        dist.destroy_process_group()
