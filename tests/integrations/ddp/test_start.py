"""The start of a run whose workers were restarted, or were started by different commands."""

import time
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from waiting import until

import relaxc
from relaxc.comm import rendezvous
from relaxc.comm.failure_detector import own_socket
from relaxc.errors import ExchangeError


def one_worker_with_ddp(rank: int, _workers: int) -> None:
    if rank == 0:
        with pytest.raises(ExchangeError, match="rank 1 uses torch's DistributedDataParallel"):
            relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(loops.CODED))
    else:
        with pytest.raises(RuntimeError, match="inconsistent -1 params"):
            torch.nn.parallel.DistributedDataParallel(loops.mlp())


def test_a_worker_without_relaxc_is_named(pool: Pool) -> None:
    pool.run(one_worker_with_ddp, 2)


def with_conjugate_buffer(_rank: int, _workers: int) -> None:
    module = loops.mlp()
    module.register_buffer("phases", torch.full((2,), 1j).conj())
    assert relaxc.DistributedDataParallel(module).module.phases.tolist() == [-1j, -1j]


def test_a_buffer_may_be_a_conjugate_view(pool: Pool) -> None:
    pool.run(with_conjugate_buffer, 2)


def with_ignored_buffer(rank: int, _workers: int) -> None:
    module = loops.mlp(seed=rank)
    module.register_buffer("own", torch.tensor(rank))
    relaxc.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["own"])
    relaxc.DistributedDataParallel(module)
    assert torch.equal(module[0].weight, loops.mlp(seed=0)[0].weight)
    assert module.own == rank


def test_a_buffer_that_ddp_is_told_to_ignore_keeps_its_value(pool: Pool) -> None:
    pool.run(with_ignored_buffer, 2)


def restart(rank: int, workers: int) -> None:
    """Attach twice under the same keys. The second time, rank 1 comes after rank 0 has read the old key of rank 1."""
    store, socket = dist.distributed_c10d._get_default_store(), own_socket()
    read_keys = rendezvous.read_keys

    def read_and_tell(*arguments):
        values = read_keys(*arguments)
        store.set(f"has read in attempt {attempt}", "")
        return values

    for attempt in range(2):
        model = loops.mlp()
        optimizer = loops.sgd(model)
        if attempt:
            rendezvous._attach_counts[store][dist.group.WORLD.group_name] -= 1
        if attempt and rank:
            until(lambda: store.check(["has read in attempt 1"]))
        process = socket.process._replace(name=f"{socket.process.name}{attempt}")
        with patch.object(rendezvous, "read_keys", read_and_tell), patch.object(socket, "_process", process):
            relaxed = loops.plan(loops.CODED).attach(model, optimizer)
            loops.step(model, optimizer, rank, 0)
            relaxed.detach()
        loops.same(*loops.everywhere(loops.weights(model), workers))


def test_restarted_workers_ignore_the_keys_of_their_predecessors(pool: Pool) -> None:
    pool.run(restart, 2)


def restart_after_a_timeout(rank: int, _workers: int) -> None:
    """Rank 1 misses the first attach. In the second one, it comes after rank 0 has looked for the verdict of the first."""
    store, model = dist.distributed_c10d._get_default_store(), loops.mlp()
    plan, optimizer, log_wait = loops.plan(loops.CODED), loops.sgd(model), rendezvous.WaitLog.update

    def update(log, place, started, describe):
        if time.monotonic() - started > 2 * rendezvous.CHECK_INTERVAL:
            store.set("rank 0 waits on", "")
        log_wait(log, place, started, describe)

    if rank == 0:
        with pytest.raises(ExchangeError, match="rank 1 did not begin training"):
            plan.attach(model, optimizer, timeout=0.1)
        rendezvous._attach_counts[store][dist.group.WORLD.group_name] -= 1
    else:
        until(lambda: store.check(["rank 0 waits on"]))
    with patch.object(rendezvous.WaitLog, "update", update):
        plan.attach(model, optimizer).detach()


def test_a_timeout_of_attach_does_not_outlast_a_restart(pool: Pool) -> None:
    pool.run(restart_after_a_timeout, 2)
