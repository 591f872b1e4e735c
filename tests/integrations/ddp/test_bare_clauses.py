"""Files with bare clauses train on real workers: one line for each kind of mix."""

from pathlib import Path

import loops
import pytest
import torch
from cases import some_of
from pool import Pool
from torch import nn

import relaxc

WORKERS, STEPS = 4, 60
RING = "compress=8bit, topology=ring, delay=2"
MIXES = (
    RING,
    "topology=shift_one, delay=2",
    "compress=4bit, topology=one_peer_exponential",
    "compress=8bit, topology=random_pairs, delay=2",
    "compress=8bit, topology=random_pairs, every=2, delay=async(max = 1)",
)
"""The limit of the asynchronous line makes the result independent of the speed of the machine."""


def train(rank: int, workers: int, path: str) -> tuple[float, float, float]:
    """Return the loss before training, and afterwards with the own and with the average weights.

    Each worker sees only one of the inputs, and the loss is over all inputs. So a worker can't lower the loss much
    unless it also learns from the worker that is not its neighbour.
    """
    inputs, targets = torch.eye(workers), torch.arange(1.0, workers + 1)[:, None]
    bare = nn.Linear(workers, 1, bias=False)
    nn.init.zeros_(bare.weight)
    before = nn.functional.mse_loss(bare(inputs), targets).item()
    model = relaxc.DistributedDataParallel(bare, spec=path, advise=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.2)
    for _ in range(STEPS):
        loops.loss(model, (inputs[rank], targets[rank])).backward()
        optimizer.step()
        optimizer.zero_grad()
    own = nn.functional.mse_loss(inputs @ bare.weight.T, targets).item()
    with model.relaxed.consensus():
        common = nn.functional.mse_loss(inputs @ bare.weight.T, targets).item()
    model.detach()
    return before, own, common


@pytest.mark.slow
@pytest.mark.parametrize("line", some_of(MIXES, RING))
def test_a_file_of_bare_clauses_trains(line: str, pool: Pool, tmp_path: Path) -> None:
    path = tmp_path / "line.relax"
    path.write_text(f"{line}\n")
    before, own, common = zip(*pool.run(train, WORKERS, str(path)), strict=True)
    assert len(set(own)) > 1 and len(set(common)) == 1
    assert max(*own, *common) < 0.02 * before[0]
