"""A change of the members on GPUs: it gives the CPU's weights, and needs no second set of the plan's buffers."""

import gc
from typing import Any
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
from fixed_gradients import gradient
from pool import Pool
from same_members import end_view, same_members

from relaxc.comm import collectives
from relaxc.elastic import agreement

ELEMENTS = 20_000
MESSAGE_BYTES = 2
"""The bytes for each parameter that a change may add. The timing decides how many messages have memory at the peak,
but a second set of residuals or states would take more."""
SMALL_PARTS = patch.object(collectives, "SMALLEST_PART", 1024)
"""A checksum reads this tiny model in parts, as it reads a real one."""


class Model(torch.nn.Module):
    """Weights whose gradients have the same bits on all devices."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.ones(ELEMENTS // 4) for _ in range(4))

    def forward(self, rank: int, iteration: int) -> torch.Tensor:
        return sum((p * gradient(rank, iteration, p, n)).sum() for n, p in enumerate(self.weights))


def train(workers: int, spec: str, device: Any, offload: bool = False) -> tuple[list[torch.Tensor], float]:
    """Return the weights, and by how many bytes for each parameter the changes have raised the peak of memory."""
    gc.collect()
    model = Model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0**-6)
    with same_members(workers) as membership, patch.object(agreement, "RETURN_TIME", 0), SMALL_PARTS:
        relaxed = loops.plan(spec).attach(model, optimizer, membership=membership, offload=offload)
        torch.cuda.reset_peak_memory_stats()
        for iteration in range(8):
            if iteration == 4:
                without_change = torch.cuda.max_memory_allocated()
            if iteration in (4, 5):
                end_view(membership)
            optimizer.zero_grad()
            model(membership.rank, iteration).backward()
            optimizer.step()
        assert membership.view.number == 3
        added = (torch.cuda.max_memory_allocated() - without_change) / ELEMENTS
        with relaxed.consensus():
            weights = [weight.cpu() for weight in loops.weights(model)]
        relaxed.detach()
    return weights, added


def compare_with_cpu(rank: int, workers: int, spec: str) -> None:
    device = gpu.use_device(rank)
    model = Model().to(device)
    loops.plan(spec).attach(model, loops.sgd(model)).detach()  # a membership waits less long for kernels
    wanted, _ = train(workers, spec, "cpu")
    found, added = train(workers, spec, device, offload=rank == 1)
    if spec == "swarm":  # the timing decides who meets whom, and whether a round has completed before the changes
        loops.close(found, wanted, 1.0)
    else:
        loops.close(found, wanted, 0.0)
        assert added < MESSAGE_BYTES, added


@pytest.mark.parametrize(
    "spec", [*gpu.FAMILIES.values(), "relax with streaming_diloco { period = 4, late = 2, momentum = 0.5 }"]
)
def test_a_change_keeps_the_bits_and_needs_no_more_memory(spec: str, pool: Pool) -> None:
    pool.run(compare_with_cpu, 2, spec)
