"""The table of resumes: each family, each way to save and load, and each release, against the uninterrupted run."""

import copy
import itertools
from pathlib import Path
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from cases import all_cases, round_robin
from checkpoint_guide import without_a_tuple
from log_lines import logged
from pool import Pool
from stored_runs import MORE, NOT_REPEATABLE, RETUNED, SAVED, SPECS, WORKERS, Training, read, run_and_save
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import relaxc

STORED, CURRENT = Path(__file__).with_name("stored"), "current"
RELEASES = [*sorted(folder.name for folder in STORED.iterdir()), CURRENT]
FILES = [*SPECS, *(f"accumulated/{name}" for name in SPECS)]
WAYS = ("before attach", "after attach", "wrapper", "state_dict", "dcp", "dcp without a tuple", "dcp with its own keys")
AGAIN = ("", "state_dict", "before attach")
"""The way in which a second checkpoint is loaded, which the ranks have saved right after the first load."""


def load(rank: int, file: str, saved: dict[str, Any], way: str, folder: Path) -> Training:
    training, spec, saved = Training(file), SPECS[Path(file).name], copy.deepcopy(saved)
    model, optimizer = training.model, training.optimizer
    if way in ("before attach", "wrapper"):
        model.load_state_dict(saved["model"])
        if way == "wrapper":
            training.called = relaxc.DistributedDataParallel(model, spec=loops.plan(spec), advise=False)
        optimizer.load_state_dict(saved["optimizer"])
        is_bare = training.called is model
        training.relaxed = loops.plan(spec).attach(model, optimizer) if is_bare else training.called.relaxed
        return training
    training.relaxed = loops.plan(spec).attach(model, optimizer)
    if way != "after attach":
        saved["optimizer"].pop("relaxc", None)
    if way.startswith("dcp"):
        load_with_dcp(rank, training, saved, way, folder)
        return training
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    if way == "state_dict":
        training.relaxed.load_state_dict(saved["relaxed"])
    return training


def load_with_dcp(rank: int, training: Training, saved: dict[str, Any], way: str, folder: Path) -> None:
    """Write `saved` as a distributed checkpoint, which has the model of rank 0, and resume from it."""
    (source := Training()).optimizer.load_state_dict(saved["optimizer"])
    own, relaxed = f"optimizer{rank}", training.relaxed
    plan = {f"relaxed{rank}": (saved["relaxed"],)} if way == "dcp" else {"relaxed": saved["relaxed"]}
    moments = get_state_dict(source.model, source.optimizer)[1]
    dcp.save({"model": saved["model"], own: moments} | plan, checkpoint_id=folder)

    state = dict(zip(("model", own), get_state_dict(training.model, training.optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(training.model, training.optimizer, model_state_dict=state["model"], optim_state_dict=state[own])
    if way == "dcp":
        dcp.load(state := dict.fromkeys(plan), checkpoint_id=folder)
        relaxed.load_state_dict(state[f"relaxed{rank}"][0])
    elif way == "dcp without a tuple":
        dcp.load({"relaxed": relaxed}, checkpoint_id=folder, planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
    else:
        without_a_tuple(relaxed, folder)


def save_in_turn(rank: int, workers: int, training: Training) -> dict[str, Any]:
    for turn in range(workers):
        if turn == rank:
            saved = training.checkpoint()
        dist.barrier()
    return saved


def resume(rank: int, workers: int, release: str, file: str, way: str, again: str, folder: Path) -> None:
    name = Path(file).name
    saved = run_and_save(rank, name, file) if release == CURRENT else read(STORED / release / f"{file}.pt.xz")[rank]
    expected = saved["later"]
    if name in NOT_REPEATABLE | RETUNED.get(release, set()):
        training = load(rank, file, saved, "before attach", folder)
        expected = training.train(range(SAVED, SAVED + MORE), rank)
        training.end()
    if way == "dcp without a tuple" and release in ("0.10.0", "0.11.0", "0.12.0"):
        if any(key.startswith("control/") for key in saved["relaxed"]):
            assert "States without a tuple" in loops.refused("RX0606", lambda: load(rank, file, saved, way, folder))
            return
        if (release, name) == ("0.10.0", "two_bits"):
            with pytest.raises(dcp.CheckpointException, match="Size mismatch"):
                load(rank, file, saved, way, folder)
            return
    with logged() as lines:
        training = load(rank, file, saved, way, folder)
        if again:
            saved = training.checkpoint() if name == "asynchronous" else save_in_turn(rank, workers, training)
            training.end()
            training = load(rank, file, saved, again, folder)
        assert training.relaxed.iterations == SAVED
        weights = training.train(range(SAVED, SAVED + MORE), rank)
        assert training.relaxed.iterations == SAVED + MORE
        training.end()
    assert not any("anew" in line for line in lines), lines
    if name != "asynchronous":
        loops.same([weights], [expected])


def cases() -> list[tuple[str, ...]]:
    """With --all, return each run of each release in each way. Otherwise each run has one way in two of the releases."""
    if all_cases():
        return round_robin(itertools.product(RELEASES, FILES, WAYS), AGAIN)
    runs = [(RELEASES[(n + half) % len(RELEASES)], file) for half in (1, 3) for n, file in enumerate(FILES)]
    return round_robin(round_robin(runs, WAYS), AGAIN)


@pytest.mark.parametrize(("release", "file", "way", "again"), cases())
def test_a_resume_continues_the_run(pool: Pool, tmp_path: Path, release: str, file: str, way: str, again: str) -> None:
    pool.run(resume, WORKERS[Path(file).name], release, file, way, again, tmp_path)


def count_of_old_state(rank: int, _workers: int, release: str, loads_optimizer: bool) -> tuple[int, str]:
    saved = read(STORED / release / "accumulated/compressed.pt.xz")[rank]
    del saved["optimizer"]["relaxc"]
    (training := Training("accumulated/compressed")).attach(SPECS["compressed"])
    with logged() as lines:
        training.relaxed.load_state_dict(saved["relaxed"])
        if loads_optimizer:
            training.optimizer.load_state_dict(saved["optimizer"])
        iterations = training.relaxed.iterations
    training.end()
    return iterations, "\n".join(lines)


@pytest.mark.parametrize("release", ["0.10.0", "0.11.0"])
def test_the_optimizer_tells_the_steps_of_a_state_that_has_counted_passes(pool: Pool, release: str) -> None:
    iterations, log = pool.run(count_of_old_state, 3, release, True)[0]
    assert iterations == SAVED
    assert "40 backward passes but no steps, so the run goes on from the optimizer's step" in log
    assert "too high if a step had several passes" in pool.run(count_of_old_state, 3, release, False)[0][1]


def resume_with_grids(rank: int, _workers: int, release: str, folder: Path) -> None:
    saved, results = read(STORED / release / "shapes.pt.xz")[rank], []
    dcp.save({"relaxed": saved["relaxed"]}, checkpoint_id=folder)
    for has_dcp in (False, True):
        (training := Training("shapes")).attach("two_bits")
        training.model.load_state_dict(saved["model"])
        without_a_tuple(training.relaxed, folder) if has_dcp else training.relaxed.load_state_dict(saved["relaxed"])
        results.append(training.train(range(SAVED, SAVED + MORE), rank))
        training.end()
    assert torch.equal(*results)


@pytest.mark.parametrize("release", RELEASES[:-1])
def test_the_recipe_for_states_without_a_tuple_reads_scales_of_other_sizes(pool: Pool, release: str, tmp_path) -> None:
    pool.run(resume_with_grids, 3, release, tmp_path)


def restart_after_a_save(rank: int, workers: int, name: str, what: str, folder: Path) -> None:
    """The script loads weights that don't belong to the plan's state, and saves before its next step."""
    saved, results = run_and_save(rank, name, name), []
    for saves in (False, True):
        training = load(rank, name, saved, "state_dict" if what == "state_dict" else "after attach", folder)
        if what == "model":
            training.train(range(3), rank)
        training.model.load_state_dict({key: torch.ones_like(value) for key, value in saved["model"].items()})
        if saves:
            again = save_in_turn(rank, workers, training)
            training.end()
            training = load(rank, name, again, "state_dict", folder)
        results.append((training.relaxed.iterations, training.train(range(MORE), rank)))
        training.end()
    assert results[0][0] == results[1][0] and torch.equal(results[0][1], results[1][1])


@pytest.mark.parametrize("what", ["model", "optimizer", "state_dict"])
@pytest.mark.parametrize("name", ["compressed", "delayed", "late_updates"])
def test_a_save_keeps_a_pending_restart(pool: Pool, name: str, what: str, tmp_path: Path) -> None:
    pool.run(restart_after_a_save, WORKERS[name], name, what, tmp_path)
