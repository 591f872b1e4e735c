"""A run leaves nothing behind in the store or in memory, however long it lasts."""

import gc
import weakref

import families
import pytest
import torch.distributed as dist
from cases import some_of
from pool import Pool
from ports import free_port
from waiting import until


def keys_after_saves(rank: int, workers: int, port: int) -> list[int]:
    dist.destroy_process_group()
    families.hold_store(rank, port)
    store = dist.TCPStore("127.0.0.1", port)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=workers)
    training, counts = families.Training("asynchronous"), []
    for step in range(12):
        training.step(step)
        with training.relaxed.consensus():
            counts.append(store.num_keys())
    training.relaxed.detach()
    return counts


def test_the_barriers_of_saves_leave_no_keys(pool: Pool) -> None:
    counts = pool.run(keys_after_saves, 2, free_port())[0]
    assert counts[-1] <= counts[1] + 10, counts  # A few keys belong to the rounds and barriers under way.


def is_freed_with_its_view(rank: int, workers: int, family: str, port: int) -> bool:
    membership = families.join(rank, workers, port)
    training = families.Training(family, membership)
    training.step(0)
    connection = training.relaxed._worker.connection
    buckets = [*connection.gradients.buckets, *(b for g in connection.programs.lockstep_groups for b in g.buckets)]
    memories, view = [weakref.ref(bucket.memory) for bucket in buckets], membership.view.number
    del connection, buckets
    gc.disable()
    try:
        membership.current.has_ended = True
        until(lambda: training.step(0) or membership.view.number > view)
        training.step(0)
        is_freed = not any(memory() for memory in memories)
    finally:
        gc.enable()
    training.relaxed.detach()
    return is_freed


@pytest.mark.parametrize("family", some_of(families.FAMILIES, "asynchronous"))
def test_a_change_of_members_frees_the_old_buffers_without_a_collection(pool: Pool, family: str) -> None:
    assert pool.run(is_freed_with_its_view, 2, family, free_port()) == [True, True]
