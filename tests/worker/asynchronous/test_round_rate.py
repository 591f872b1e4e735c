"""A worker warns if its asynchronous exchanges run less than half as often as the spec says."""

import loops
import pytest
import torch.distributed as dist
from log_lines import warned
from pool import Pool

from relaxc.worker.asynchronous.round_rate import RoundRate


def with_an_absent_peer(rank: int, _workers: int, spec: str) -> list[str]:
    """Rank 1 makes no step while rank 0 trains."""
    model = loops.mlp()
    optimizer = loops.sgd(model, lr=0.01)
    relaxed = loops.plan(spec).attach(model, optimizer)
    with warned() as lines:
        for iteration in range(0 if rank else 80):
            loops.step(model, optimizer, rank, iteration)
    dist.barrier()
    relaxed.detach()
    return lines


@pytest.mark.parametrize(
    ("spec", "rates"),
    [
        ("relax with swarm { period = 4 }", "only every 64.0 steps, although the spec allows one every 4.0 steps"),
        ("async_average", "only every 32.0 steps, although the spec allows one every 2.0 steps"),
    ],
)
def test_the_warning_gives_both_rates(pool: Pool, spec: str, rates: str) -> None:
    [warning], of_peer = pool.run(with_an_absent_peer, 2, spec)
    assert rates in warning and not of_peer


@pytest.mark.parametrize(
    ("period", "steps_per_round", "warnings"), [(1, 2, 0), (1, 4, 0), (1, 5, 1), (4, 8, 0), (4, 12, 1)]
)
def test_half_of_the_possible_rounds_are_enough(period: int, steps_per_round: int, warnings: int) -> None:
    rate = RoundRate(rank=0)
    with warned() as lines:
        for t in range(0, 2000, period):
            rate.count_due_round(t, has_started=t % steps_per_round == 0)
    assert len(lines) == warnings
