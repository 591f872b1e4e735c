"""On GPUs, `equilibrate` gives the bits of the CPU, and the host waits for it only in a measurement."""

import gpu
import loops
import pytest
import torch
import weak_rows
from pool import Pool
from pretended_hosts import on_host
from waiting import drain
from weak_rows import SPEC, WITHOUT_SCALES


def compare_with_cpu(rank: int, _workers: int, hosts: str, way: str) -> None:
    """The first two steps measure, and drop residuals. The third one scales both rows and columns."""
    device = gpu.use_device(rank)
    options = {"offload": rank == 1} if way == "one rank offloads" else {"transport": way}
    with on_host(hosts, rank):
        wanted = weak_rows.means_of_each_kind(rank, loops.plan(SPEC), 3)
        found = weak_rows.means_of_each_kind(rank, loops.plan(SPEC), 3, device, **options)
    torch.testing.assert_close(found, wanted, rtol=0, atol=0, equal_nan=True)


@pytest.mark.also_mock_nccl
@pytest.mark.parametrize(("hosts", "way"), [("ab", "one rank offloads"), ("ab", "nccl"), ("aab", "nccl")])
def test_the_means_have_the_bits_of_the_cpu(pool: Pool, hosts: str, way: str) -> None:
    pool.run(compare_with_cpu, len(hosts), hosts, way)


SHAPES = {"eights": (24, 768), "fours": (130, 100), "odd": (131, 97), "long": (3, 9000), "experts": (3, 40, 72)}
"""Each of the two ranks owns whole blocks of `two_bits` in these parameters."""


def means_of_whole_blocks(rank: int, device: torch.device) -> list[torch.Tensor]:
    """Return the means of the third step, which scales both rows and columns."""
    model = weak_rows.Weights(**{name: torch.zeros(shape) for name, shape in SHAPES.items()}).to(device)
    relaxed = loops.attach("two_bits", model, transport="gloo")
    for step in range(3):
        model.zero_grad()
        model({name: weak_rows.gradient(rank, step, shape) for name, shape in SHAPES.items()}).backward()
        means = [parameter.grad.to("cpu", copy=True) for parameter in model.parameters()]
        loops.idle_step(relaxed)
    relaxed.detach()
    return means


def compare_whole_blocks(rank: int, _workers: int) -> None:
    found, wanted = (means_of_whole_blocks(rank, on) for on in (gpu.use_device(rank), torch.device("cpu")))
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


def test_whole_blocks_of_the_default_codec_have_the_bits_of_the_cpu(pool: Pool) -> None:
    pool.run(compare_whole_blocks, 2)


def count(rank: int, _workers: int, spec: str) -> gpu.Counts:
    """Count the step after the first two measurements."""
    model = weak_rows.Weights().to(device := gpu.use_device(rank))
    given = {"matrix": weak_rows.gradient(rank, 0).to(device)}
    relaxed = loops.attach(spec, model, transport="gloo")
    for _ in range(3):
        with gpu.counting() as counts:
            model(given).backward()
            loops.idle_step(relaxed)
            drain(relaxed._worker.connection)
        model.zero_grad()
    relaxed.detach()
    return counts


@gpu.only_mock_gpu
def test_between_measurements_the_scales_add_no_call(pool: Pool) -> None:
    found, plain = (pool.run(count, 2, spec)[0] for spec in (SPEC, WITHOUT_SCALES))
    for name in ("operators", "host_waits", "copies_to_host", "copies_to_device", "launches"):
        assert getattr(found, name) == getattr(plain, name), name
