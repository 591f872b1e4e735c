"""A membership under `relaxc.DistributedDataParallel` trains as it does with `Plan.attach`."""

from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
from cases import one_in
from pool import Pool
from same_members import end_view, same_members
from waiting import until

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
                dist.barrier()  # Otherwise a slow member might change the view before it has begun this step.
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


def with_a_slow_member(rank: int, workers: int) -> int:
    """Member 1 has sent all gradients of step 1, but ends the pass only when member 0 has left the view in step 2."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    with same_members(workers) as membership:
        relaxed = loops.plan("relax gradients { compress = 8bit }").attach(model, optimizer, membership=membership)
        while relaxed.iterations < 4:
            inputs = loops.batch(rank, 0)[0].requires_grad_() + 0
            if (rank, relaxed.iterations) == (1, 1) and not membership.aborted_steps:
                inputs.register_hook(lambda _: until(lambda: membership.watcher.tally.reports) and None)
            optimizer.zero_grad()
            loss = model(inputs).square().mean()
            if (rank, relaxed.iterations) == (0, 2) and not membership.aborted_steps:
                relaxed._failures.abort_step("a test")
            loss.backward()
            optimizer.step()
        relaxed.detach()
        return membership.aborted_steps


def test_a_member_that_has_all_means_ends_its_step_although_its_peer_has_left_the_view(pool: Pool) -> None:
    assert pool.run(with_a_slow_member, 2) == [1, 0]
