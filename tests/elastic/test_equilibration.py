"""The members of an elastic run keep their scales of `equilibrate`, and all have the same."""

from contextlib import nullcontext

import loops
import pytest
import torch
import weak_rows
from member_runs import Run
from pool import Pool
from same_members import end_view, same_members


def with_and_without_changes(rank: int, workers: int) -> None:
    weights = []
    for context in (nullcontext(), same_members(workers)):
        optimizer = torch.optim.SGD((model := weak_rows.Weights()).parameters(), lr=1.0)
        with context as membership:
            relaxed = loops.plan(weak_rows.SPEC).attach(model, optimizer, membership=membership)
            for step in range(weak_rows.STEPS):
                weak_rows.step(model, optimizer, rank, step)
                if membership is not None and step == 3:
                    if membership.rank:  # as if the exchange with the last measurement had failed only here
                        relaxed._worker.connection.gradients.equilibration.gradients[0].scales.exponents[:] = 0
                    end_view(membership)
            weights.append(loops.weights(model))
            relaxed.detach()
    loops.same(*weights)


def test_after_a_change_all_members_have_the_scales_of_the_donor(pool: Pool) -> None:
    pool.run(with_and_without_changes, 2)


@pytest.mark.slow
def test_a_newcomer_gets_the_scales(run: Run) -> None:
    """With so small a gap, ordinary gradients have scales."""
    run.job |= {"spec": "relax gradients { compress = 4bit, equilibrate = 2 }"}
    members = [run.start(), run.start()]
    run.until_members(*members)
    members.append(run.start())
    run.until_members(*members, steps=20)
    assert run.ends_with_equal_weights(*members)
