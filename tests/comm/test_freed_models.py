"""A worker frees its model without detach(), while a slower worker has not made its last step yet."""

import copy
import gc
import os
import sys
import threading
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from cases import some_of
from families import FAMILIES
from member_runs import Run, logs
from pool import Pool
from same_members import same_members
from torch import nn
from waiting import until
from worker_processes import WorkerProcesses

import relaxc
from relaxc.worker import connection_threads

STEPS = 9
SPECS = FAMILIES | {"late_updates": "late_updates"}
WAIT_IN_EACH_STEP = ("exact", "compressed", "gossip")


def is_delivering() -> bool:
    return any(thread.name == "relaxc delivery" for thread in threading.enumerate())


def collect() -> None:
    with patch.object(connection_threads, "COLLECTOR_WAIT", 0):
        gc.collect()


def freed_on_rank_1(rank: int, workers: int, family: str, is_elastic: bool, freed: Path) -> None:
    """The last step sends a checksum, if it has an exchange. Rank 0 begins this step as late as the spec allows."""
    with same_members(workers) if is_elastic else nullcontext() as membership:
        model = loops.mlp()
        optimizer = loops.sgd(model)
        relaxed = loops.plan(SPECS[family]).attach(model, optimizer, check_every=STEPS, membership=membership)
        for t in range(STEPS):
            if (rank, t) == (0, STEPS - 1) and family not in WAIT_IN_EACH_STEP:
                until(freed.exists)
            loops.step(model, optimizer, rank, t)
        if rank == 1:
            del model, optimizer, relaxed
            collect()
            freed.touch()
        else:
            until(freed.exists)
            assert relaxed.iterations == STEPS and "state" in copy.deepcopy(optimizer.state_dict())["relaxc"].value
        dist.barrier()
        until(lambda: not is_delivering())
        if rank == 0:
            relaxed.detach()


@pytest.mark.parametrize(
    ("family", "is_elastic"),
    [*((family, False) for family in SPECS), *((family, True) for family in some_of(SPECS, "late_updates"))],
)
def test_a_slower_worker_makes_its_last_step_and_saves(
    pool: Pool, tmp_path: Path, family: str, is_elastic: bool
) -> None:
    pool.run(freed_on_rank_1, 2, family, is_elastic, tmp_path / "freed")


def after_a_failed_cell(rank: int, workers: int, freed: Path) -> None:
    with patch.object(sys, "last_value", ValueError(), create=True):
        freed_on_rank_1(rank, workers, "late_updates", False, freed)


def test_an_error_before_attach_does_not_prevent_the_delivery(pool: Pool, tmp_path: Path) -> None:
    pool.run(after_a_failed_cell, 2, tmp_path / "freed")


def with_a_skipped_last_step(rank: int, _workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan("late_updates").attach(model, optimizer, check_every=STEPS)
    for t in range(STEPS):
        loops.backward(model, rank, t)
        if (rank, t) != (1, STEPS - 1):
            optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    assert relaxed.iterations == STEPS


def test_detach_completes_a_last_step_that_one_worker_skips(pool: Pool) -> None:
    pool.run(with_a_skipped_last_step, 2)


def with_a_checksum_in_flight(rank: int, _workers: int, freed: Path) -> None:
    """The last exchange completes during the backward pass. Rank 0 sends its checksum only in the step."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(SPECS["delayed"]).attach(model, optimizer, check_every=STEPS)
    for t in range(STEPS):
        optimizer.zero_grad()
        loops.backward(model, rank, t)
        if (rank, t) == (0, STEPS - 1):
            until(freed.exists)
        optimizer.step()
    if rank == 0:
        relaxed.detach()
    else:
        del model, optimizer, relaxed
        gc.collect()
        freed.touch()
    dist.barrier()
    until(lambda: not is_delivering())


def test_a_slower_worker_gets_the_checksum_of_the_last_step(pool: Pool, tmp_path: Path) -> None:
    pool.run(with_a_checksum_in_flight, 2, tmp_path / "freed")


def freed_on_the_second_host(rank: int, workers: int, folder: Path) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    with patch.dict(os.environ, RELAXC_HOST=f"host{rank // 2}"):
        relaxed = loops.plan("late_updates").attach(model, optimizer, check_every=STEPS)
    for t in range(STEPS):
        if rank < 2 and t == STEPS - 1:
            until(lambda: len(list(folder.iterdir())) == 2)
        loops.step(model, optimizer, rank, t)
    if rank < 2:
        relaxed.detach()
    else:
        del model, optimizer, relaxed
        collect()
        (folder / str(rank)).touch()
    dist.barrier()
    until(lambda: not is_delivering())


@pytest.mark.slow
def test_a_slower_host_makes_its_last_step(pool: Pool, tmp_path: Path) -> None:
    pool.run(freed_on_the_second_host, 4, tmp_path)


def far_behind(rank: int, _workers: int, spec: str) -> None:
    """The process of rank 1 lives on, so only its record in the store shows that it starts no further round."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(1 if rank else STEPS):
        loops.step(model, optimizer, rank, t)
    if rank == 1:
        del model, optimizer, relaxed
        gc.collect()
    else:
        assert relaxed.stats()["lost_workers"] == 1
        relaxed.detach()
    dist.barrier()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["adpsgd", "async_average"])
def test_a_straggler_passes_its_staleness_limit_alone(pool: Pool, algorithm: str) -> None:
    pool.run(far_behind, 2, f"relax with {algorithm} {{ late = async(max = 2) }}")


def out_of_memory(rank: int, _workers: int) -> None:
    def fail(_gradient: torch.Tensor) -> None:
        raise torch.OutOfMemoryError

    layers = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(3)))
    model = relaxc.DistributedDataParallel(layers, spec=loops.plan(loops.CODED), bucket_cap_mb=1)
    optimizer = loops.sgd(model)
    for _ in range(3):
        model(torch.ones(2, 512)).mean().backward()
        optimizer.step()
    layers[0].weight.register_hook(fail)
    with pytest.raises(torch.OutOfMemoryError):
        model(torch.ones(2, 512)).mean().backward()
    assert model.relaxed._worker.backward.has_sent
    del model, layers, optimizer
    collect()
    assert not is_delivering()
    dist.barrier()


def test_an_interrupted_backward_pass_is_not_delivered(pool: Pool) -> None:
    """A script that searches for its batch size needs the memory at once."""
    pool.run(out_of_memory, 2)


def freed_in_a_child(rank: int, _workers: int) -> None:
    """An exchange of rank 1 is in flight during the fork."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.without_first_wait(loops.plan(SPECS["delayed"]).attach(model, optimizer))
    if rank == 1:
        loops.step(model, optimizer, rank, 0)
        if (child := os.fork()) == 0:
            del model, optimizer, relaxed
            collect()
            os._exit(is_delivering())
        assert os.waitpid(child, 0)[1] == 0
    dist.barrier()
    if rank == 0:
        loops.step(model, optimizer, rank, 0)
    relaxed.detach()


def test_a_forked_process_delivers_nothing(pool: Pool) -> None:
    pool.run(freed_in_a_child, 2)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["shuts_down", "returns"])
def test_a_process_ends_after_the_last_step_of_a_slower_worker(processes: WorkerProcesses, end: str) -> None:
    slow, fast = processes.start_group("end_without_detach", 2, spec="late_updates", steps=STEPS, **{end: True})
    processes.wait_for(fast, "waiting")
    slow.tell("go")
    processes.wait([slow, fast])
    assert (slow.status, fast.status) == (0, 0), logs(slow, fast)


@pytest.mark.slow
@pytest.mark.parametrize("family", some_of([name for name in SPECS if name not in WAIT_IN_EACH_STEP], "local"))
@pytest.mark.parametrize("end", ["shuts_down", "returns"])
def test_a_member_ends_after_the_last_step_of_a_slower_member(
    processes: WorkerProcesses, family: str, end: str
) -> None:
    """With fewer than `min_workers`, the slower member could not go on."""
    job = Run(processes).job | {"spec": SPECS[family], "steps": STEPS, end: True}
    slow, fast = processes.start("end_without_detach", 2, **job)
    processes.wait_for(fast, "waiting")
    slow.tell("go")
    processes.wait([slow, fast])
    assert (slow.status, fast.status, slow.event("ended")["iterations"]) == (0, 0, STEPS), logs(slow, fast)
