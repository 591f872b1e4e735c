"""A worker joins an elastic run at the moment in which the members finish."""

from __future__ import annotations

from pathlib import Path

from families import Training, join
from pool import Pool
from ports import free_port
from waiting import until

STEPS = 4


def join_at_the_end(rank: int, _workers: int, folder: Path, port: int) -> int:
    """Worker 0 detaches, and then hands its state to worker 1, which is a step behind, and to the new worker 2."""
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
