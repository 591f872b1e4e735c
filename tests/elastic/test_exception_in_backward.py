"""A member whose backward pass ends with an exception gets the same error as any worker, and the others go on."""

import loops
import pytest
import torch
import torch.distributed as dist
from families import hold_store
from pool import Pool
from ports import free_port
from torch import nn

import relaxc


def member(number: int, _workers: int, port: int) -> None:
    """Worker 1 catches an exception after it has sent the bucket of the last layer."""
    dist.destroy_process_group()
    hold_store(number, port)
    membership = relaxc.membership(f"127.0.0.1:{port}")
    model = nn.Sequential(nn.Linear(6, 600), nn.Linear(600, 600), nn.Linear(600, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    relaxed = loops.plan(loops.EXACT).attach(model, optimizer, membership=membership)
    assert relaxed.stats()["buckets"] > 1

    def step() -> None:
        loops.step(model, optimizer, number, 0)

    def train_until(members: int) -> None:
        while relaxed.metrics()["members"] != members:
            step()
        step()

    train_until(members=2)
    if number == 0:
        train_until(members=1)
        relaxed.detach()
        return
    with model[0].weight.register_hook(lambda _: 1 / 0), pytest.raises(ZeroDivisionError):
        step()
    loops.refused("RX0612", step)
    loops.refused("RX0612", relaxed.detach)


@pytest.mark.slow
def test_a_member_stops_after_a_partly_sent_pass_and_the_other_goes_on(pool: Pool) -> None:
    pool.run(member, 2, free_port())
