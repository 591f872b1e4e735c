"""The log and the metrics count the same bytes for DDP over NCCL."""

from __future__ import annotations

import re

import gpu
import loops
import pytest
import torch
from pool import Pool
from simulated_link import simulated_link

import relaxc
from relaxc.autotune import observer

pytestmark = [gpu.only_mock_gpu, pytest.mark.mock_nccl]
STEPS, WIDTH = 3, 256


def train(rank: int, _workers: int, hosts: str) -> list[float]:
    """Return the bytes of a step per byte of the gradients: DDP's and the plan's, in the metrics and in the summary."""
    gpu.begin_dry_run(devices=len(hosts))
    layer = torch.nn.Linear(WIDTH, WIDTH, bias=False, device=gpu.use_nccl())
    torch.nn.init.ones_(layer.weight)
    with simulated_link(hosts, wait=0.0) as link:
        model = relaxc.DistributedDataParallel(layer, spec=loops.plan("allreduce"))
        for _ in range(STEPS):
            model(torch.ones(WIDTH, device="cuda")).sum().backward()
        (summary,) = (each.summary.as_record() for each in observer._observers.values())
        stats = model.relaxed.stats()
        model.relaxed.detach()
    assert rank > 0 or re.search(r"attached .* 100 % of DDP's bytes", "\n".join(link.lines)), link.lines
    sizes = stats["ddp_bytes"], stats["host_bytes"], summary.torch_bytes, summary.bytes
    return [size / STEPS / layer.weight.nbytes for size in sizes]


@pytest.mark.parametrize(("hosts", "factor"), [("aabb", 1.5), ("aaabbb", 1.0)], ids=["ring", "tree"])
def test_allreduce_sends_the_bytes_of_ddp(hosts: str, factor: float) -> None:
    pool = Pool()  # A process can't leave a dry run.
    try:
        assert pool.run(train, len(hosts), hosts)[0] == pytest.approx([factor] * 4, rel=0.05)
    finally:
        pool.close()
