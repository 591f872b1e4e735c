"""A membership under `relaxc.DistributedDataParallel` trains as it does with `Plan.attach`."""

from __future__ import annotations

from typing import Any

import loops
import pytest
import torch
from cases import one_in
from pool import Pool
from same_members import end_view, same_members

import relaxc


def disturbed(rank: int, workers: int, spec: str, of_ddp: dict[str, Any] | None) -> list[torch.Tensor]:
    """Return the weights after a change of the view, an aborted step, and a gradient that isn't finite."""
    model = called = loops.mlp()
    optimizer = loops.sgd(model)
    with same_members(workers) as membership:
        if of_ddp is None:
            relaxed = loops.plan(spec).attach(model, optimizer, membership=membership)
        else:
            called = relaxc.DistributedDataParallel(model, spec=loops.plan(spec), membership=membership, **of_ddp)
            relaxed = called.relaxed
        for number in range(9):
            optimizer.zero_grad()
            loss = called(loops.batch(rank, number)[0]).square().mean()
            if number == 4:
                relaxed._failures.abort_step("a test")
            (loss * torch.nan if (rank, number) == (1, 6) else loss).backward()
            assert number != 4 or not any(p.grad.any() for p in model.parameters())
            optimizer.step()
            if number == 1:
                end_view(membership)
        assert (relaxed.iterations, membership.aborted_steps, membership.view.number) == (8, 1, 3)
        relaxed.detach()
    return loops.weights(model)


def compare(rank: int, workers: int, spec: str, of_ddp: dict[str, Any]) -> None:
    loops.same(disturbed(rank, workers, spec, of_ddp), disturbed(rank, workers, spec, None))


@pytest.mark.parametrize("of_ddp", [{}, {"find_unused_parameters": True, "gradient_as_bucket_view": True}], ids=len)
@pytest.mark.parametrize("spec", one_in(2, ["relax gradients { compress = 8bit }", "relax updates { every = 2 }"]))
def test_the_wrapper_gives_the_weights_of_a_bare_model(pool: Pool, spec: str, of_ddp: dict[str, Any]) -> None:
    pool.run(compare, 2, spec, of_ddp)
