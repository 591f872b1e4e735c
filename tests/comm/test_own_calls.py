"""A worker that waits in a collective call of relaxc is not taken for one that has left its loop."""

from __future__ import annotations

from unittest.mock import patch

import loops
import torch
import torch.distributed as dist
from pool import Pool

from relaxc.comm.collectives import own_calls
from relaxc.comm.deadlock import Deadlock, LoopEvent


def after_a_slow_start(rank: int, _workers: int) -> Deadlock | None:
    """Rank 0 stalls in an all-gather of relaxc. Rank 1 later stalls in its first step, and waits for rank 0."""
    relaxed = loops.attach("four_bits", torch.nn.Linear(8, 8))
    watch, found = relaxed._worker.connection.failures.loop, None
    with own_calls(dist.group.WORLD):
        dist.all_gather([torch.zeros(1), torch.zeros(1)], torch.zeros(1))
        if rank == 0:
            with patch("relaxc.comm.deadlock.STALL", 0):
                watch.find_deadlock([])
    dist.barrier()
    if rank == 1:
        position, watch.count_calls = watch.position, lambda calls=watch.count_calls: calls() - 1  # without the barrier
        watch.reach(0, LoopEvent.BACKWARD)
        with patch("relaxc.comm.deadlock.STALL", 0):
            found = watch.find_deadlock([0])
        watch.position = position
    relaxed.detach()
    return found


def test_a_slow_start_is_no_deadlock(pool: Pool) -> None:
    assert pool.run(after_a_slow_start, 2) == [None, None]
