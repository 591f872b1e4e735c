"""The log and the metrics count the same bytes for DDP over NCCL."""

import re
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
from pool import Pool
from simulated_link import simulated_link

import relaxc
from relaxc.autotune import observer
from relaxc.plan.schedule import mean_bytes

pytestmark = [gpu.only_mock_gpu, pytest.mark.mock_nccl]
STEPS, WIDTH = 3, 256


def train(rank: int, _workers: int, gpus_for_tree: int) -> list[float]:
    """Return DDP's and the plan's bytes per step in the metrics and in the summary, divided by the gradient size."""
    layer = torch.nn.Linear(WIDTH, WIDTH, bias=False, device=gpu.use_nccl())
    torch.nn.init.ones_(layer.weight)
    with simulated_link("aabb", wait=0.0) as link, patch.object(mean_bytes, "MIN_GPUS_FOR_TREE", gpus_for_tree):
        model = relaxc.DistributedDataParallel(layer, spec=loops.plan("allreduce"))
        for _ in range(STEPS):
            model(torch.ones(WIDTH, device="cuda")).sum().backward()
            metrics = model.relaxed.metrics()  # Only the first interval has the bytes of the attach.
        (observed,) = observer._observers[torch.distributed.group.WORLD].values()
        observed.summary.update()
        summary = observed.summary.as_record()
        stats = model.relaxed.stats()
        model.relaxed.detach()
    assert rank > 0 or re.search(r"attached .* 100 % of DDP's bytes", "\n".join(link.lines)), link.lines
    sizes = stats["ddp_bytes"], STEPS * metrics["host_bytes"], summary.torch_bytes, summary.bytes
    return [size / STEPS / layer.weight.nbytes for size in sizes]


@pytest.mark.parametrize(("gpus_for_tree", "factor"), [(6, 1.5), (4, 1.0)], ids=["ring", "tree"])
def test_allreduce_sends_the_bytes_of_ddp(pool: Pool, gpus_for_tree: int, factor: float) -> None:
    """The mock GPU has only four devices, so the second case lowers the threshold of the tree."""
    assert pool.run(train, 4, gpus_for_tree)[0] == pytest.approx([factor] * 4, rel=0.05)
