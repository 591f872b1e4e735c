"""With the default plans, a few large columns of a gradient don't round the other columns to 0."""

import loops
import pytest
import torch
from pool import Pool
from torch import nn

import relaxc

pytestmark = pytest.mark.slow

DDP = "torch's DDP"
ONE_SCALE = "relax gradients { compress = quadratic(3), feedback = capped }"
WIDTH = 128


def held_out_loss(rank: int, _workers: int, spec: str) -> float:
    """Train on inputs of which each 32nd is 100 times as large as the others."""
    torch.manual_seed(0)
    units = torch.where(torch.arange(WIDTH) % 32 == 0, 100.0, 1.0)
    module = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 4))
    module[0].weight.data /= units
    if spec == DDP:
        model: nn.Module = nn.parallel.DistributedDataParallel(module)
    else:
        model = relaxc.DistributedDataParallel(module, spec=loops.plan(spec))
    optimizer = torch.optim.AdamW(module.parameters(), lr=6e-4)
    torch.manual_seed(1 + rank)
    for _ in range(180):
        x = torch.randn(64, WIDTH)
        (model(x * units) - x[:, 1:5]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    x = torch.randn(2000, WIDTH)
    return (module(x * units) - x[:, 1:5]).square().mean().item()


@pytest.mark.parametrize(
    ("spec", "lowest", "highest"),
    [("three_bits", 0, 1.3), ("compress=3bit", 0, 1.3), ("two_bits", 0, 1.7), (ONE_SCALE, 2, torch.inf)],
)
def test_the_loss_with_inputs_in_raw_units(pool: Pool, spec: str, lowest: float, highest: float) -> None:
    """With five seeds, `two_bits` has ratios from 1.45 to 1.60."""
    assert lowest < pool.run(held_out_loss, 2, spec)[0] / pool.run(held_out_loss, 2, DDP)[0] < highest
