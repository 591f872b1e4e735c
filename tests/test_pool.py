"""Pool workers survive the cleanup after a task, and a crash fails only one test (tests/support/pool.py)."""

import os
import signal
import threading
import weakref
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from pool import Pool, WorkerError
from waiting import HANG, until

# These events persist across tasks in the process of rank 0.
callback_may_return = threading.Event()
group_is_freed = threading.Event()


def start_blocking_callback(rank: int, _workers: int, marker_file: Path) -> None:
    """Leave a callback running on a Gloo thread of rank 0. Like PowerSGD's callbacks, it refers to the group."""
    if rank == 0:
        weakref.finalize(dist.group.WORLD, group_is_freed.set)
        future = dist.all_reduce(torch.ones(1), async_op=True).get_future()
        future.add_done_callback(lambda _future, _group=dist.group.WORLD: callback_may_return.wait(HANG))
        marker_file.touch()
        future.wait()
    else:
        until(marker_file.exists)  # Rank 0 must add its callback before the all-reduce completes.
        dist.all_reduce(torch.ones(1))


def unblock_and_check_freed(_rank: int, _workers: int) -> bool:
    """Unblock the callback, and return whether the group has been freed."""
    callback_may_return.set()
    return group_is_freed.is_set()


def process_id(_rank: int, _workers: int) -> int:
    return os.getpid()


def test_a_worker_survives_a_callback_that_outlives_its_task(pool: Pool, tmp_path: Path) -> None:
    pids = pool.run(process_id, 2)
    pool.run(start_blocking_callback, 2, tmp_path / "marker_file")
    until(lambda: pool.run(unblock_and_check_freed, 1)[0])  # The cleanup after each task tries to free the group.
    assert pool.run(process_id, 2) == pids


def test_a_crash_between_tasks_is_reported_once_with_its_stack(pool: Pool) -> None:
    pool.close()  # A child process from an earlier test could keep the worker's pipe open.
    killed_pid = pool.run(process_id, 2)[1]
    os.kill(killed_pid, signal.SIGABRT)
    until(lambda: not Path(f"/proc/{killed_pid}").exists())
    with pytest.raises(WorkerError, match=r"(?s)rank 1: the worker died before this task.* in serve"):
        pool.run(process_id, 2)
    assert killed_pid not in pool.run(process_id, 2)
