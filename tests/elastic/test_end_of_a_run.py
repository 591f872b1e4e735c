"""The end of an elastic run with an asynchronous spec, whose workers meet at barriers in detach()."""

from pathlib import Path
from unittest.mock import patch

import pytest
import torch.distributed as dist
from families import Training, hold_store, join
from pool import Pool
from ports import free_port
from waiting import HANG, until

import relaxc
from relaxc.worker.asynchronous.barrier import Barrier

STEPS = 4


def join_at_the_end(rank: int, _workers: int, folder: Path, port: int) -> int:
    """Train, and return the iteration count. Worker 2 joins while worker 0 detaches and worker 1 is a step behind."""
    if rank == 2:
        until((folder / "may join").exists)
    membership = join(rank, 2, port)
    training = Training("asynchronous", membership)
    for iteration in range(training.relaxed.iterations, STEPS - (rank == 1)):
        training.step(iteration)
    if rank == 1:
        until(lambda: membership.watcher.tally.leaves)
        (folder / "may join").touch()
        until(lambda: membership.watcher.tally.reports)
        training.step(STEPS - 1)
    training.relaxed.detach()
    return training.relaxed.iterations


def test_a_worker_that_joins_after_the_last_step_does_not_wait_for_the_members(pool: Pool, tmp_path: Path) -> None:
    assert min(pool.run(join_at_the_end, 3, tmp_path, free_port())) == STEPS


def detach_slowly(rank: int, workers: int, port: int) -> bool:
    """Return whether detach() was aborted. Worker 1 stalls in the last barrier until worker 0 has left the barrier."""
    membership = join(rank, workers, port)
    training = Training("asynchronous", membership)
    worker, arrived = training.relaxed._worker, Barrier._arrived

    def stall_in_last_barrier(barrier: Barrier, number: int) -> set[int]:
        if rank == 0 or barrier.reached != 2 or number != 2:
            return arrived(barrier, number)
        until(lambda: membership.watcher.tally.done)
        return {1}

    with patch.object(Barrier, "_arrived", stall_in_last_barrier):
        training.relaxed.detach()
    return worker.is_step_aborted


def test_leaving_the_last_barrier_does_not_abort_a_step(pool: Pool) -> None:
    assert pool.run(detach_slowly, 2, free_port()) == [False, False]


def detach_while_a_peer_waits(rank: int, workers: int, port: int, lead: int) -> None:
    """Worker 1 detaches after `lead` more steps than worker 0, which evaluates. Neither may need the timeout."""
    dist.destroy_process_group()
    hold_store(rank, port)
    membership = relaxc.membership(f"127.0.0.1:{port}", min_workers=workers, timeout=10 * HANG, heartbeat_timeout=3)
    training = Training("asynchronous", membership)
    for iteration in range(STEPS + lead * rank):
        training.step(iteration)
    if rank == 0 and (lead or training.relaxed.every(STEPS)):
        with training.relaxed.consensus():
            pass
    training.relaxed.detach()


@pytest.mark.slow
@pytest.mark.parametrize("lead", [0, STEPS], ids=["in every", "in consensus"])
def test_a_worker_detaches_while_its_peer_waits_in_another_call(pool: Pool, lead: int) -> None:
    pool.run(detach_while_a_peer_waits, 2, free_port(), lead)
