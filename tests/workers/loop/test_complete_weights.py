"""Weights are complete when optimizer.step() returns, for running averages, norms and clamps."""

from __future__ import annotations

import loops
import pytest
import torch
from pool import Pool


def read_behind_step(rank: int, workers: int, spec: str) -> None:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = loops.plan(spec).attach(model, optimizer)
    average = torch.optim.swa_utils.AveragedModel(model)
    for t in range(4):
        loops.step(model, optimizer, rank, t)
        average.update_parameters(model)
        seen = loops.weights(model)
        relaxed.complete()
        loops.same(seen, loops.weights(model))
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.clamp_(-0.5, 0.5)
    relaxed.detach()


@pytest.mark.parametrize("spec", ["choco", "relax with local_sgd { period = 2 }", "dcd_psgd", "dpsgd_atc"])
def test_weights_are_complete_after_the_step(pool: Pool, spec: str) -> None:
    pool.run(read_behind_step, 3, spec)
