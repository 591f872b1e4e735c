"""`cluster { connections = N }` spreads each long message over several connections. Results stay the same."""

import loops
import pytest
import torch
from pool import Pool
from torch import nn

from relaxc.errors import ExchangeError

CODED = "relax gradients { compress = 8bit, feedback = both }"
PROGRAM = "relax with dpsgd { topology = ring }"
THREE = "cluster { connections = 3 }\n"


def trained(rank: int, _workers: int, spec: str) -> list[torch.Tensor]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 20_000), nn.Linear(20_000, 3))  # messages of more than 16 KB are divided
    optimizer = loops.sgd(model, lr=1e-4)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    relaxed.detach()
    return loops.weights(model)


@pytest.mark.parametrize("spec", [loops.EXACT, CODED, PROGRAM])
def test_results_do_not_depend_on_the_number_of_connections(pool: Pool, spec: str) -> None:
    """The test uses two workers. A sum over more may be rounded in another order, as with any all-reduce."""
    for one, several in zip(pool.run(trained, 2, spec), pool.run(trained, 2, THREE + spec), strict=True):
        loops.same(one, several)


def refused(rank: int, _workers: int) -> str:
    model = loops.mlp()
    plan = loops.plan(THREE + loops.EXACT if rank else loops.EXACT)
    with pytest.raises(ExchangeError) as caught:
        plan.attach(model, loops.sgd(model))
    return f"{caught.value.code} {caught.value.message}"


def test_different_numbers_of_connections_are_refused(pool: Pool) -> None:
    for message in pool.run(refused, 2):
        assert message == "RX0601 the workers have different plans: they need different numbers of connections"
