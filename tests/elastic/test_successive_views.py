"""Workers form one view after another, each with new process groups."""

import math
import os
import re
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import pytest
import torch
import torch.distributed as dist
from pool import Pool, WorkerError
from ports import free_port
from waiting import until

import relaxc
from relaxc.comm.failure_detector import LivenessSocket
from relaxc.elastic.verdicts import Timers
from relaxc.errors import ExchangeError, WorkerLost

CHANGES = 50
stores: list[Any] = []
"""The store has to outlive the test on worker 0."""


def join(rank: int, port: int, **arguments: Any) -> relaxc.Membership:
    dist.destroy_process_group()  # the pool's group
    if rank == 0:
        stores.append(dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False))
    return relaxc.membership(f"127.0.0.1:{port}", **arguments)


def change_often(rank: int, workers: int, port: int) -> list[tuple[int, ...]]:
    """Return the numbers of threads and open files after each change."""
    membership = join(rank, port, min_workers=workers)
    counts = []
    for iteration in range(CHANGES):
        view = membership.change(iteration)
        ones = torch.ones(1)
        dist.all_reduce(ones)
        assert (membership.workers, int(ones), dist.get_rank()) == (workers, workers, membership.rank)
        assert view.iteration == iteration
        counts.append(tuple(len(list(Path(f"/proc/self/{of}").iterdir())) for of in ("task", "fd")))
    membership.close()
    return counts


def test_many_changes_leak_no_threads_or_files(pool: Pool) -> None:
    for counts in pool.run(change_often, 2, free_port()):
        before, after = counts[5:15], counts[-10:]
        assert min(threads for threads, _ in after) <= max(threads for threads, _ in before)
        assert min(files for _, files in after) <= max(files for _, files in before)


def keys_after_changes(rank: int, workers: int, port: int) -> set[str]:
    """Return the views and the logs that have keys in the store, once rank 0 has deleted those of view 4."""
    membership = join(rank, port, min_workers=workers)
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan("swarm").attach(model, optimizer, membership=membership)
    for iteration in range(5):
        membership.current.has_ended = iteration > 0
        loops.step(model, optimizer, rank, iteration)
        dist.barrier()

    def views() -> set[str]:
        return {match[0] for key in membership.store.list_keys() if (match := re.match(r"(view|log)/\d+", key))}

    until(lambda: views() <= {"view/5", "log/3", "log/4", "log/5"})
    found = views()
    dist.barrier()
    relaxed.detach()
    return found


def test_the_keys_of_old_views_are_deleted(pool: Pool) -> None:
    assert all({"view/5", "log/4"} <= views for views in pool.run(keys_after_changes, 2, free_port()))


def train_in_three_views(rank: int, workers: int, port: int) -> list[float]:
    """Return the weights."""
    membership = join(rank, port, min_workers=workers)
    torch.manual_seed(rank)
    model = torch.nn.Linear(20, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed = relaxc.compile("relax gradients").attach(model, optimizer, membership=membership)
    earlier_bytes = 0
    for iteration in range(6):
        if iteration in {2, 4}:
            earlier_bytes += relaxed._worker.connection.groups.traffic.bytes_sent
            membership.current.has_ended = True
        model(torch.randn(4, 20)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert (membership.view.number, relaxed.iterations) == (3, 6)
    metrics = relaxed.metrics()  # the interval spans all views
    assert (metrics["iterations"], metrics["members"]) == (6, 2)
    last_bytes = relaxed._worker.connection.groups.traffic.bytes_sent
    assert metrics["bytes_sent"] >= earlier_bytes + last_bytes > last_bytes, "the messages of the earlier views count"
    relaxed.detach()
    return torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()


def test_training_and_its_metrics_go_on_over_three_views(pool: Pool) -> None:
    first, second = pool.run(train_in_three_views, 2, free_port())
    assert first == second


def count_in_three_views(rank: int, workers: int, port: int, spec: str) -> int:
    membership, model = join(rank, port, min_workers=workers), loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer, membership=membership)
    for iteration in range(6):
        if iteration in {2, 4}:
            membership.current.has_ended = True
        loops.step(model, optimizer, rank, iteration)
    assert membership.view.number == 3
    iterations = relaxed.stats()["iterations"]
    relaxed.detach()
    return iterations


@pytest.mark.parametrize("spec", [loops.EXACT, "relax with local_sgd { period = 2 }"])
def test_the_iterations_of_stats_count_on_in_the_next_view(pool: Pool, spec: str) -> None:
    assert pool.run(count_in_three_views, 1, free_port(), spec) == [6]


def train_with_a_failed_watcher(rank: int, _workers: int, port: int) -> None:
    membership, model = join(rank, port), loops.mlp()
    optimizer = loops.sgd(model)
    loops.plan(loops.EXACT).attach(model, optimizer, membership=membership)
    with patch("relaxc.elastic.watcher.poll_interval", side_effect=RuntimeError("the watcher fails")):
        until(lambda: membership.watcher.poller.error)
    with pytest.raises(RuntimeError, match="the watcher fails"):
        loops.step(model, optimizer, rank, 0)
    membership.close()


def test_the_next_iteration_raises_the_error_that_has_ended_the_thread_of_the_membership(pool: Pool) -> None:
    pool.run(train_with_a_failed_watcher, 1, free_port())


def timing_out(condition: str) -> AbstractContextManager[Any]:
    """Within the block, the timeout for `condition` expires as soon as the condition holds."""
    seconds = Timers.seconds

    def hurried(timers: Timers, key: Any, holds: bool) -> float:
        return math.inf if key == condition and holds else seconds(timers, key, holds)

    return patch.object(Timers, "seconds", hurried)


def wait_alone(rank: int, _workers: int, port: int) -> None:
    membership = join(rank, port, min_workers=2, timeout=777)
    assert not membership.change_requested
    with timing_out("too few"):
        membership.change()


def test_too_few_workers_end_with_an_error(pool: Pool) -> None:
    with pytest.raises(WorkerError, match="RX0650: 1 of at least 2 workers within 777 s"):
        pool.run(wait_alone, 1, free_port())


def join_a_malformed_view(rank: int, _workers: int, port: int) -> str:
    with closing(join(rank, port, timeout=400)) as membership, timing_out("outside"):
        membership.store.compare_set("view", "", "no JSON")  # unlike `set`, it waits for the store
        return loops.refused("RX0721", membership.change)


def test_a_worker_that_nobody_admits_ends_with_an_error(pool: Pool) -> None:
    (said,) = pool.run(join_a_malformed_view, 1, free_port())
    assert "has waited 800 s to join, for a member that repairs the malformed key `view`" in said


def lose_a_shard(rank: int, _workers: int, port: int) -> str:
    """The two workers are the shards of one replica. Shard 1 exits after both have created their membership."""
    if rank == 0:
        stores.append(dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False))
    of_replica = dist.distributed_c10d._get_default_store()
    with closing(relaxc.membership(f"127.0.0.1:{port}", sharded=True)) as membership:
        of_replica.add("memberships", 1)
        until(lambda: of_replica.add("memberships", 0) == 2)
        if rank == 1:
            os._exit(1)
        return loops.refused("RX0741", membership.change)


def test_a_shard_ends_with_an_error_when_another_shard_has_ended(pool: Pool) -> None:
    (said,) = pool.run(lose_a_shard, 2, free_port(), failing=1)
    assert "shard 0: another shard of this replica has ended" in said and "start all ranks of the replica" in said


def begin_again(rank: int, _workers: int, port: int) -> None:
    """All workers of a run are lost. Its iteration is still in the store."""
    membership = join(rank, port)
    membership.store.set("iteration", "100")
    model = torch.nn.Linear(2, 1)
    relaxc.compile("relax gradients").attach(model, torch.optim.SGD(model.parameters()), membership=membership)
    membership.limits = membership.limits._replace(timeout=0.1)  # only the wait for the weights follows
    model(torch.ones(2))


def test_a_run_does_not_continue_with_random_weights(pool: Pool) -> None:
    with pytest.raises(WorkerError, match="RX0651: the run has finished 100 iterations, and no worker has its weights"):
        pool.run(begin_again, 1, free_port())


def disagree(rank: int, workers: int, port: int) -> None:
    join(rank, port, min_workers=1).change()
    dist.destroy_process_group()
    other = relaxc.membership(f"127.0.0.1:{port}", min_workers=2)
    other._member = msgspec.structs.replace(other._member, process=LivenessSocket().process)
    other.change()


def test_a_different_min_workers_is_refused(pool: Pool) -> None:
    with pytest.raises(WorkerError, match="RX0653: min_workers is 2 here and 1 in the run"):
        pool.run(disagree, 1, free_port())


def fail_always(rank: int, workers: int, port: int) -> tuple[str, int]:
    """An error at attach that looks like a lost worker, but repeats in each view. Return its code and the last view."""
    membership = join(rank, port, min_workers=workers)
    model = torch.nn.Linear(2, 1)
    with patch("relaxc.elastic.next_view.compare_workers", side_effect=WorkerLost("RX0602", "no connection")):
        try:
            relaxc.compile("relax gradients").attach(
                model, torch.optim.SGD(model.parameters(), lr=0.1), membership=membership
            )
        except ExchangeError as error:
            return error.code, membership.view.number
    raise AssertionError


def test_an_error_that_repeats_in_each_view_is_raised(pool: Pool) -> None:
    assert pool.run(fail_always, 1, free_port()) == [("RX0652", 4)]
