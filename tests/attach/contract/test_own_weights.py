"""Rule 1 of a named spec: each worker has its own weights and gradients, which must not end its loop."""

from collections.abc import Callable
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from cases import some_of
from pool import Pool

import relaxc
from relaxc.comm import deadlock

LOCAL = "relax with local_sgd { period = 4 }"
DILOCO = "relax with diloco { period = 4, momentum = 0.5 }"
SYNCHRONOUS = ["late_updates", "four_bits", "allreduce", "compress=4bit,delay=1", "dpsgd", LOCAL, DILOCO]


def weights_that_the_script_sees(rank: int, workers: int) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec="late_updates")
    optimizer = loops.sgd(model)
    for iteration in range(7):
        x, y = loops.batch(rank, iteration)
        with torch.no_grad():
            without_gradients = model(x)
        output = model(x)
        assert torch.equal(output, without_gradients)
        optimizer.zero_grad()
        (output - y).square().mean().backward()
        optimizer.step()
    own = loops.weights(model)
    loops.same(list(model.module.state_dict().values()), own)
    of_all = loops.everywhere(own, workers)
    assert not torch.equal(of_all[0][0], of_all[1][0])
    with model.relaxed.consensus():
        loops.close(loops.weights(model), [sum(tensors) / workers for tensors in zip(*of_all, strict=True)])
    model.detach()
    loops.same(loops.weights(model), own)


def test_each_pass_and_each_save_has_the_workers_own_weights_and_consensus_has_their_average(pool: Pool) -> None:
    pool.run(weights_that_the_script_sees, 2)


def in_barrier(_model: relaxc.DistributedDataParallel) -> None:
    dist.barrier()


def in_consensus(model: relaxc.DistributedDataParallel) -> None:
    with model.relaxed.consensus():
        pass


def with_detach(model: relaxc.DistributedDataParallel) -> None:
    model.detach()


def stop_early(rank: int, _workers: int, spec: str, end: Callable[[relaxc.DistributedDataParallel], None]) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=spec)
    optimizer = loops.sgd(model)
    with patch.object(deadlock, "STALL", 0.2):
        try:
            for iteration in range(6 if rank == 0 else 40):
                loops.step(model, optimizer, rank, iteration)
            end(model)
        finally:
            if rank == 1 and end.__name__ == "in_barrier":  # The worker has another copy of this module.
                dist.barrier()  # lets the barrier of rank 0 end, as the end of this process would


@pytest.mark.parametrize("spec", some_of(SYNCHRONOUS, "late_updates", "four_bits"))
@pytest.mark.parametrize("end", [in_barrier, with_detach])
def test_workers_that_leave_a_loop_at_different_steps_are_named(
    pool: Pool, spec: str, end: Callable[..., None]
) -> None:
    (_, _), (is_good, (_, error)) = pool.answers(stop_early, 2, spec, end)
    pool.close()
    assert not is_good
    assert "rank 0 has left its loop after 6 steps, and rank 1 has gone on to step" in error
    assert "let all workers leave the loop after the same step" in error


def test_a_worker_that_leaves_its_loop_for_consensus_is_named_on_both_workers(pool: Pool) -> None:
    answers = pool.answers(stop_early, 2, "late_updates", in_consensus)
    pool.close()
    for is_good, (_, error) in answers:
        assert not is_good
        assert "rank 0 has called consensus() after 6 steps, and rank 1 has trained on without this call" in error
