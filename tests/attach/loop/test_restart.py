"""A plan of each family can restart from its own state between any two steps."""

import loops
import pytest
import torch
from cases import one_in
from families import FAMILIES
from pool import Pool

from relaxc.worker.state.snapshot import snapshot_keeping_exchanges

SPECS = {**FAMILIES, "updates": "late_updates"}
SYNCHRONOUS = [family for family in SPECS if family != "asynchronous"]
STEPS = 9


def trained(rank: int, workers: int, family: str, restarts: bool) -> list[torch.Tensor]:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS[family]).attach(model, optimizer)
    for t in range(STEPS):
        loops.step(model, optimizer, rank, t)
        if restarts:
            state = snapshot_keeping_exchanges(relaxed._worker.scheduled, relaxed._worker.connection)
            shared = [torch.as_tensor(value) for _, value in sorted(state.shared.items())]
            for other in loops.everywhere(shared, workers):
                loops.same(other, shared)
            relaxed._worker.restart(state)
    relaxed.detach()
    return loops.weights(model)


def kept(rank: int, workers: int, family: str) -> None:
    loops.same(trained(rank, workers, family, restarts=True), trained(rank, workers, family, restarts=False))


@pytest.mark.parametrize("family", one_in(3, SYNCHRONOUS))
def test_a_kept_state_has_an_equal_shared_part_and_restarts_with_the_same_bits(pool: Pool, family: str) -> None:
    pool.run(kept, 2, family)
