"""A worker that waits in a collective call of relaxc is not taken for one that has left its loop."""

from typing import Any
from unittest.mock import Mock, patch

import loops
import torch.distributed as dist
from pool import Pool
from waiting import until

import relaxc
from relaxc.comm import deadlock, failure
from relaxc.comm.collectives import count_from_other_thread
from relaxc.comm.deadlock import LoopWatch


def after_a_slow_start(rank: int, _workers: int) -> None:
    """Rank 0 stalls in relaxc's all-gather at the end of attach. Later rank 1 stalls in a step, and waits for rank 0."""
    all_gather, find_deadlock, searches = dist.all_gather, LoopWatch.find_deadlock, list[set[int]]()
    store = dist.distributed_c10d._get_default_store()

    def slow_all_gather(*arguments: Any) -> None:
        all_gather(*arguments)
        searches.clear()
        until(lambda: len(searches) > 2 or rank == 1)

    def counted_search(watch: LoopWatch, awaited: set[int], is_in_call: bool) -> Any:
        if rank == 0 and is_attached:  # So its last position from the start stays in the store.
            return None
        found = find_deadlock(watch, awaited, is_in_call)
        searches.append(awaited)
        if rank == 1 and is_attached and searches.count({0}) > 2:
            store.set("rank 1 has searched", "")
        return found

    is_attached, module = False, loops.mlp()
    with (
        patch.object(deadlock, "STALL", 0),
        patch.object(failure, "POLL_INTERVAL", 0.01),
        patch.object(LoopWatch, "find_deadlock", counted_search),
    ):
        model = relaxc.DistributedDataParallel(module, spec=loops.plan("four_bits"))
        with patch.object(dist, "all_gather", slow_all_gather):
            model.attach(loops.sgd(module))
        is_attached = True
        loss = loops.loss(model, loops.batch(rank, 0))
        until(lambda: rank == 1 or store.check(["rank 1 has searched"]))
        loss.backward()
        model.detach()


def test_a_slow_start_is_no_deadlock(pool: Pool) -> None:
    pool.run(after_a_slow_start, 2)


def test_a_search_for_a_deadlock_reads_the_positions_of_only_a_few_workers() -> None:
    """With 127 reads of 100 ms each, the worker would miss the 5 s in which it must answer a failure report."""
    store = Mock(wraps=dist.HashStore())
    watch = LoopWatch(store, rank=126)
    watch.count_calls = lambda: 0
    with patch.object(deadlock, "STALL", 0):
        assert watch.find_deadlock(set(range(128)) - {126}) is None
    assert [call.args[0] for call in store.compare_set.call_args_list] == [f"position/{r}" for r in (127, 0, 1, 2)]


def count_for_a_destroyed_group(_rank: int, _workers: int) -> int | None:
    group = dist.new_group()
    dist.barrier()  # The other worker may still be connecting to this one.
    dist.destroy_process_group(group)
    return count_from_other_thread(group)


def test_the_thread_of_a_plan_that_outlives_its_group_does_not_fail(pool: Pool) -> None:
    assert pool.run(count_for_a_destroyed_group, 2) == [0, 0]
