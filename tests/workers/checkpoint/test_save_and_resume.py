"""`relaxed.save()` and `relaxed.resume()`, with and without a membership."""

from __future__ import annotations

import errno
import math
import os
import shutil
import stat
import threading
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from cases import one_in, pairs
from families import FAMILIES, Training, join
from log_lines import warned
from pool import Pool
from ports import free_port
from waiting import HANG

from relaxc.errors import ExchangeError
from relaxc.training.comm.process_groups import ProcessGroups
from relaxc.training.detection import LivenessSocket

SAVED, END = 9, 14
"""The save comes between two rounds, while the delayed results of some plans are in flight."""


def life(
    number: int, workers: int, family: str, folder: str, port: int = 0, end: int = END, options: Any = None
) -> tuple[int, int, list[torch.Tensor]]:
    """Resume, train until `end`, and save on the way. `{}` in the folder gives each process a disk of its own.

    Return the rank, the first iteration and the final weights.
    """
    membership = join(number, workers, port, run=f"run{port}") if port else None
    # Members get their ranks in the order of their arrival, which must not choose the first weights.
    training = Training(family, membership, seed=end if port else end + number, **(options or {}))
    relaxed, folder = training.relaxed, folder.format(training.rank)
    first = relaxed.resume(folder, scheduler=training.scheduler)
    while (t := relaxed.iterations) < end:
        training.step(t, math.inf if options and t == 3 else 1.0)
        if relaxed.every(SAVED):
            assert relaxed.save(folder, scheduler=training.scheduler)
    relaxed.detach()
    return training.rank, first, loops.weights(training.model)


def lives(pool: Pool, workers: int, *arguments: Any) -> list[tuple[int, int, list[torch.Tensor]]]:
    return sorted(pool.run(life, workers, *arguments), key=lambda result: result[0])


@pytest.mark.parametrize(("family", "has_membership"), pairs(FAMILIES, [True, False]))
def test_a_resumed_run_has_the_same_bits(pool: Pool, tmp_path: Path, family: str, has_membership: bool) -> None:
    """The hosts share no file system."""
    whole, resumed = (lives(pool, 2, family, f"{tmp_path}/{{}}", has_membership and free_port()) for _ in range(2))
    assert [first for _, first, _ in whole + resumed] == [0, 0, SAVED, SAVED]
    if family == "asynchronous":  # the timing decides when the workers mix, but mixing keeps their mean
        means = [[(a + b) / 2 for a, b in zip(one[2], other[2], strict=True)] for one, other in (resumed, whole)]
        loops.close(*means, 0.1)
    else:
        for (*_, expected), (*_, weights) in zip(whole, resumed, strict=True):
            loops.same(weights, expected)


def test_a_step_that_a_scaler_skips_counts(pool: Pool, tmp_path: Path) -> None:
    options = {"scaler": torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=7)}
    whole, resumed = (lives(pool, 2, "compressed", str(tmp_path), 0, END, options) for _ in range(2))
    assert resumed[0][1] == SAVED
    loops.same(resumed[0][2], whole[0][2])


@pytest.mark.slow
@pytest.mark.parametrize(("family", "has_membership"), pairs(["diloco", "streaming", "gossip"], [False, True]))
def test_another_number_of_workers(pool: Pool, tmp_path: Path, family: str, has_membership: bool) -> None:
    (*_, expected), _ = lives(pool, 2, family, str(tmp_path), has_membership and free_port())
    for _, first, weights in lives(pool, 3, family, str(tmp_path), has_membership and free_port()):
        assert first == SAVED
        loops.close(weights, expected, 0.2 if family == "gossip" else 0.1)  # gossip leaves the workers apart


def fused_life(rank: int, _workers: int, folder: str) -> list[torch.Tensor]:
    torch.manual_seed(0)
    model = torch.nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    relaxed = loops.plan(FAMILIES["exact"]).attach(model, optimizer)
    for t in range(relaxed.resume(folder), 3):
        model(torch.randn(2, 3, 5, 5) + rank).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if t == 1:
            relaxed.save(folder)
    relaxed.detach()
    return loops.weights(model)


def test_the_states_of_a_fused_optimizer_keep_their_memory_format(pool: Pool, tmp_path: Path) -> None:
    whole, resumed = (pool.run(fused_life, 2, str(tmp_path)) for _ in range(2))
    loops.same(resumed[0], whole[0])


def after_uneven_loops(rank: int, _workers: int, family: str, folder: str) -> tuple[bool, int]:
    model = loops.mlp()
    relaxed = loops.plan(FAMILIES[family]).attach(model, optimizer := loops.sgd(model))
    with relaxed.join():
        for t in range(3 + 2 * rank):
            loops.step(model, optimizer, rank, t)
    is_due = relaxed.every(4)
    relaxed.save(folder)
    first = relaxed.resume(folder)
    relaxed.detach()
    return is_due, first


@pytest.mark.parametrize("family", ["exact", "asynchronous"])
def test_the_workers_count_alike_after_join(pool: Pool, tmp_path: Path, family: str) -> None:
    assert pool.run(after_uneven_loops, 2, family, str(tmp_path)) == [(True, 5)] * 2


def go_back(rank: int, _workers: int, folder: str) -> None:
    training = Training("exact")
    training.relaxed.save(folder)
    training.step(0)
    training.relaxed.resume(folder)
    if rank == 0:
        training.model(loops.batch(0, 0)[0])
    torch.distributed.barrier()
    training.step(0)
    training.relaxed.detach()


def test_a_run_goes_back_by_one_step_and_evaluates_on_one_worker(pool: Pool, tmp_path: Path) -> None:
    pool.run(go_back, 2, str(tmp_path))


def only_one_has_files(number: int, workers: int, port: int, folder: str) -> tuple[int, list[torch.Tensor], Any]:
    """The worker with the checkpoint resumes when the other worker has trained without it."""
    training = Training("diloco", join(number, workers, port, run="second"), seed=5)
    relaxed = training.relaxed
    for t in range(5):
        training.step(t)
    relaxed.resume(folder if training.rank == 1 else f"{folder}/empty")
    while (t := relaxed.iterations) < END:
        training.step(t)
    common, steps = loops.weights(training.model), relaxed.stats()["steps"]
    relaxed.detach()
    return steps, common, training.scheduler.last_epoch


def test_the_run_takes_a_checkpoint_that_is_ahead_of_it(pool: Pool, tmp_path: Path) -> None:
    (*_, expected), _ = lives(pool, 2, "diloco", str(tmp_path), free_port(), 12)
    results = pool.run(only_one_has_files, 2, free_port(), str(tmp_path))
    loops.same(results[0][1], results[1][1])
    loops.close(results[0][1], expected, 0.05)
    assert min(steps for steps, *_ in results) == 5 + END - SAVED and [epoch for *_, epoch in results] == [END, END]


def restarted(number: int, workers: int, port: int, folder: str) -> tuple[int, list[torch.Tensor]]:
    """The store knows a run whose workers were all lost. Only one of the new workers has the files."""
    membership = join(number, workers, port)
    membership.store.set("iteration", "11")
    training = Training("delayed", membership, seed=number)
    training.relaxed.resume(folder if training.rank == 1 else f"{folder}/empty")
    while (t := training.relaxed.iterations) < END:
        training.step(t)
    steps = training.relaxed.stats()["steps"]
    training.relaxed.detach()
    return steps, loops.weights(training.model)


def test_new_workers_continue_a_run_whose_workers_were_all_lost(pool: Pool, tmp_path: Path) -> None:
    lives(pool, 2, "delayed", str(tmp_path), free_port())
    (steps, weights), (other_steps, other_weights) = pool.run(restarted, 2, free_port(), str(tmp_path))
    assert steps == other_steps == END - SAVED
    loops.same(weights, other_weights)


# --- files that are damaged, missing, or of different steps


def resume(rank: int, _workers: int, folder: str, family: str = "exact") -> tuple[int | str, str]:
    training = Training(family)
    with warned() as lines:
        try:
            return training.relaxed.resume(folder.format(rank), scheduler=training.scheduler), "".join(lines)
        except ExchangeError as error:
            return error.code, str(error)


@pytest.fixture(scope="module")
def original(pool: Pool, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folders `9` and `18`, with checkpoints of these iterations."""
    root = tmp_path_factory.mktemp("saved")
    lives(pool, 2, "exact", str(root / "18"), 0, 9)
    shutil.copytree(root / "18", root / "9")
    lives(pool, 2, "exact", str(root / "18"), 0, 18)
    shutil.rmtree(min((root / "18").iterdir()))
    return root


@pytest.fixture
def saved(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original, tmp_path / "saved"))


@pytest.mark.parametrize("name", one_in(2, ["__0_0.distcp", "checksums.json", ".metadata"]))
def test_a_changed_bit_is_never_loaded(pool: Pool, saved: Path, name: str) -> None:
    """The run takes the files of another worker, then an older checkpoint, and then fails."""

    def damage(pattern: str) -> list[tuple[int | str, str]]:
        for file in saved.glob(f"18/{pattern}/{name}"):
            raw = bytearray(file.read_bytes())
            raw[len(raw) // 3] ^= 1
            file.write_bytes(raw)
        return pool.run(resume, 2, str(saved / "18"))

    shutil.copytree(saved / "9", saved / "18", dirs_exist_ok=True)
    (iteration, log), (other, _) = damage("*018-*/worker-1-of-2")
    assert iteration == other == 18 and "worker-1-of-2" in log and "the state of rank 0 takes their place" in log
    assert all(iteration == 9 and "so it is left out" in log for iteration, log in damage("*018-*/worker-0-of-2"))
    assert [code for code, _ in damage("*009-*/*")] == ["RX0702"] * 2


def test_a_host_with_the_files_of_an_earlier_step_gets_the_newest_state(pool: Pool, saved: Path) -> None:
    (saved / "18").rename(saved / "0")
    (saved / "9").rename(saved / "1")
    assert pool.run(resume, 2, f"{saved}/{{}}") == [(18, "")] * 2


@pytest.mark.parametrize("family", one_in(3, ["compressed", "streaming", "gossip"]))
def test_hosts_that_have_swapped_their_ranks_resume_with_the_same_bits(pool: Pool, tmp_path: Path, family: str) -> None:
    whole = lives(pool, 2, family, f"{tmp_path}/{{}}")
    for old, new in ("02", "10", "21"):
        (tmp_path / old).rename(tmp_path / new)
    for (*_, expected), (_, first, weights) in zip(whole, lives(pool, 2, family, f"{tmp_path}/{{}}"), strict=True):
        assert first == SAVED
        loops.same(weights, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "workers"), one_in(3, pairs([name for name in FAMILIES if name != "gossip"], [2, 3]))
)
def test_a_host_was_replaced(pool: Pool, tmp_path: Path, family: str, workers: int) -> None:
    (*_, expected), _ = lives(pool, 2, family, f"{tmp_path}/{{}}")
    shutil.rmtree(tmp_path / "0")
    for _, first, weights in lives(pool, workers, family, f"{tmp_path}/{{}}"):
        assert first == SAVED
        loops.close(weights, expected, 0.2)


def test_copies_of_a_lost_neighbour_are_refused(pool: Pool, tmp_path: Path) -> None:
    lives(pool, 2, "gossip", f"{tmp_path}/{{}}", 0, SAVED)
    shutil.rmtree(tmp_path / "0")
    assert [code for code, _ in pool.run(resume, 2, f"{tmp_path}/{{}}", "gossip")] == ["RX0703"] * 2


def test_an_interrupted_save_is_left_out_and_deleted_before_the_next_one(pool: Pool, saved: Path) -> None:
    (newer,) = (saved / "18").iterdir()
    (newer / "finished").unlink()
    (newer / "worker-1-of-2/checksums.json").unlink()
    interrupted = newer.rename(saved / "9" / newer.name)
    old = Path(shutil.copytree(interrupted, saved / "9/iteration-000000012-20200101T000000.000"))
    for iteration, log in pool.run(resume, 2, str(saved / "9")):
        assert iteration == 9 and "its save was interrupted" in log
    assert interrupted.exists() and not old.exists()
    assert pool.run(save, 2, str(saved / "9"), "disk") == ["RX0704"] * 2
    assert not interrupted.exists()


def test_a_save_that_lacks_only_its_mark_is_taken_and_kept(pool: Pool, saved: Path) -> None:
    next(saved.glob("18/*/finished")).unlink()
    assert pool.run(resume, 2, str(saved / "18")) == [(18, "")] * 2
    pool.run(save, 2, str(saved / "18"))
    assert list(saved.glob("18/*018-*/finished"))


def with_a_loader(rank: int, _workers: int, folder: str) -> str:
    training, loader = Training("exact"), torch.nn.Module()
    loader.register_buffer("seed", torch.tensor(rank))
    with warned() as lines:
        training.relaxed.resume(folder, loader=loader, scheduler=training.scheduler)
    training.relaxed.save(folder, loader=loader, scheduler=training.scheduler)
    return "".join(lines)


def test_more_workers_are_warned_of_an_object_that_differs(pool: Pool, tmp_path: Path) -> None:
    first, second, third = (pool.run(with_a_loader, workers, str(tmp_path))[0] for workers in (2, 2, 3))
    assert first == second == "" and "`loader` differs" in third and "scheduler" not in third


@pytest.mark.parametrize("pattern", ["9/*", "9/*/finished"])
def test_a_path_that_is_no_folder_of_checkpoints_is_refused(pool: Pool, saved: Path, pattern: str) -> None:
    assert [code for code, _ in pool.run(resume, 2, str(next(saved.glob(pattern))))] == ["RX0703"] * 2


def test_a_checkpoint_of_another_plan_is_refused(pool: Pool, saved: Path) -> None:
    assert [code for code, _ in pool.run(resume, 2, str(saved / "9"), "diloco")] == ["RX0606"] * 2


def save(rank: int, _workers: int, folder: str, fault: str = "") -> str:
    training, average = Training("delayed" if fault == "in flight" else "exact"), torch.nn.Linear(1, 1)
    training.step(0, math.nan if fault in {"nan", "in flight"} else 1.0)
    average.bias.data.fill_(math.nan)
    extra = {"average": average} if fault == "object" else {}
    if fault == "drift":
        training.model[0].weight.data += rank
    with warned() as lines:
        try:
            training.relaxed.save(f"/proc/{folder}" if fault == "disk" and rank else folder, **extra)
        except ExchangeError as error:
            return error.code
    return "".join(lines)


def test_a_checkpoint_that_is_ahead_is_not_deleted(pool: Pool, saved: Path) -> None:
    assert all("is ahead of the run, so it is kept" in log for log in pool.run(save, 2, str(saved / "9")))
    assert [iteration for iteration, _ in pool.run(resume, 2, str(saved / "9"))] == [9, 9]


@pytest.mark.parametrize(
    ("fault", "code"),
    [("nan", "RX0701"), ("in flight", "RX0701"), ("object", "RX0701"), ("drift", "RX0605"), ("disk", "RX0704")],
)
def test_a_bad_save_fails_on_all_workers(pool: Pool, tmp_path: Path, fault: str, code: str) -> None:
    assert pool.run(save, 2, str(tmp_path), fault) == [code] * 2
    assert not list(tmp_path.glob("*/finished"))


def save_often(_rank: int, _workers: int, folder: str, options: dict[str, Any]) -> int:
    """Save on a disk that can neither rename nor flush folders, as a mounted bucket."""

    def refusing(function: Any) -> Any:
        def call(path: Any, *arguments: Any) -> Any:
            if stat.S_ISDIR(os.stat(path).st_mode):  # noqa: PTH116 - it may be a descriptor
                raise OSError(errno.ENOTSUP, "not supported")
            return function(path, *arguments)

        return call

    training = Training("exact")
    with patch("os.rename", refusing(os.rename)), patch("os.fsync", refusing(os.fsync)):
        for t in range(3):
            training.step(t)
            assert training.relaxed.save(folder, **options)
        assert training.relaxed.save(folder, **options)
    return training.relaxed.resume(folder)


@pytest.mark.parametrize(("options", "kept"), [({}, [2, 3]), ({"keep": 1}, [3]), ({"keep": None}, [1, 2, 3])])
def test_the_newest_checkpoints_are_kept(pool: Pool, tmp_path: Path, options: Any, kept: list[int]) -> None:
    assert pool.run(save_often, 2, str(tmp_path), options) == [3, 3]
    assert sorted(int(path.name.split("-")[1]) for path in tmp_path.iterdir()) == kept
    assert sorted(path.name for path in max(tmp_path.iterdir()).iterdir()) == [
        "finished",
        "worker-0-of-2",
        "worker-1-of-2",
    ]


def test_a_url_is_written_through_fsspec(pool: Pool) -> None:
    assert pool.run(save_often, 2, "memory://bucket/run", {}) == [3, 3]
    assert not Path("memory:").exists()


@pytest.mark.parametrize("url", ["unknown://bucket/run", Path("s3://bucket/run")])
def test_a_url_is_never_taken_for_a_local_folder(pool: Pool, url: Any) -> None:
    assert pool.run(save, 2, url) == ["RX0704"] * 2


def save_slowly(rank: int, workers: int, folder: str, port: int) -> bool:
    """The disk of rank 1 waits until this worker has told both the others and its liveness socket that it is busy."""
    training = Training("exact", join(rank, workers, port) if port else None)
    training.step(0)
    fsync, gather, signs = os.fsync, ProcessGroups.gather, threading.Semaphore(0)
    waits = [5] if training.rank else []

    def slow(descriptor: int) -> None:
        assert all(signs.acquire(timeout=HANG) for _ in range(waits.pop() if waits else 0))
        fsync(descriptor)

    def counted(groups: ProcessGroups, value: Any) -> list[Any]:
        if record_event.called:
            record_event.reset_mock()
            signs.release()
        return gather(groups, value)

    with patch("os.fsync", slow), patch.object(LivenessSocket, "record_event") as record_event:  # noqa: SIM117
        with patch.object(ProcessGroups, "gather", counted):
            is_saved = training.relaxed.save(folder)
    training.relaxed.detach()
    return is_saved


@pytest.mark.parametrize("has_membership", one_in(2, [True, False]))
def test_a_worker_with_a_slow_disk_keeps_answering(pool: Pool, tmp_path: Path, has_membership: bool) -> None:
    assert pool.run(save_slowly, 2, str(tmp_path), has_membership and free_port()) == [True, True]
