"""The first step after a load resumes the plan or logs why not, and no loaded state outlives it."""

import copy
import sys
from pathlib import Path

import loops
import pytest
import torch
from cases import some_of
from families import FAMILIES, Training
from folders import DDP_SCRIPTS
from log_lines import logged
from pool import Pool
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torchrun import on_two_workers, output_of, start_command

import relaxc

ANEW = "the plan starts anew from the weights in the model, since the checkpoint has no state of the plan"
RESUMES = "step 5: the plan resumes"


def train_twice(options: str, folder: Path, monkeypatch: pytest.MonkeyPatch, spec: str = "") -> tuple[str, str]:
    """Return the output of a new run and of the run that resumes it. With a `spec`, both have `relaxc run`."""
    monkeypatch.chdir(folder)
    monkeypatch.setenv("OPTIONS", options)
    prefix = [sys.executable, "-m", "relaxc", "run", "--spec", spec, "--"] if spec else []
    command = [*prefix, *on_two_workers(DDP_SCRIPTS / "load_then_wrap.py")]
    new, resumed = (output_of(start_command(*command)) for _ in range(2))
    assert "steps: 10" in resumed and "the plan starts anew" not in new and "no effect" not in new, new + resumed
    return new, resumed


@pytest.mark.parametrize("options", some_of(("late_import", "attach"), "late_import"))
def test_a_load_before_the_first_use_of_relaxc_is_logged(options: str, tmp_path: Path, monkeypatch) -> None:
    assert train_twice(options, tmp_path, monkeypatch)[1].count(ANEW) == 1


@pytest.mark.slow
def test_the_log_says_what_to_write_in_place_of_a_lazy_import(tmp_path: Path, monkeypatch) -> None:
    _, resumed = train_twice("lazy_import", tmp_path, monkeypatch)
    (line,) = (line for line in resumed.splitlines() if ANEW in line)
    assert "write `from relaxc import DistributedDataParallel` without `lazy`" in line


@pytest.mark.parametrize(("options", "spec"), [("early_import", ""), ("", "late_updates")], ids=["README", "run"])
def test_a_load_before_wrapping_resumes(options: str, spec: str, tmp_path: Path, monkeypatch) -> None:
    _, resumed = train_twice(options, tmp_path, monkeypatch, spec)
    assert RESUMES in resumed and ANEW not in resumed, resumed


@pytest.mark.parametrize("spec", some_of(("two_bits", "late_updates", "low_rank", "swarm"), "two_bits"))
def test_an_optimizer_can_be_saved_with_safetensors(spec: str, tmp_path: Path, monkeypatch) -> None:
    new, resumed = train_twice("safetensors", tmp_path, monkeypatch, spec)
    assert "safetensors can't store the plan's state" in new and resumed.count(ANEW) == 1, new + resumed


def resume_without_the_entry(_rank: int, _workers: int, family: str) -> list[str]:
    saved = Training(family)
    for iteration in range(3):
        saved.step(iteration)
    model_state, optimizer_state = copy.deepcopy(get_state_dict(saved.model, saved.optimizer))
    saved.relaxed.detach()
    resumed = Training(family)
    with logged() as lines:
        set_state_dict(resumed.model, resumed.optimizer, model_state_dict=model_state, optim_state_dict=optimizer_state)
        for iteration in range(3):
            resumed.step(iteration)
    resumed.relaxed.detach()
    return lines


@pytest.mark.parametrize("family", FAMILIES)
def test_a_checkpoint_without_the_state_of_the_plan_is_logged_once(pool: Pool, family: str) -> None:
    first, second = pool.run(resume_without_the_entry, 2, family)
    assert sum("the plan starts anew" in line for line in first) == 1 and not second, first + second


def start_with_adagrad(rank: int, _workers: int) -> list[str]:
    model = loops.mlp()
    relaxed = loops.plan(FAMILIES["local"]).attach(model, optimizer := torch.optim.Adagrad(model.parameters()))
    with logged() as lines:
        loops.step(model, optimizer, rank, 0)
    relaxed.detach()
    return lines


def test_an_optimizer_that_has_a_state_from_its_start_is_not_taken_for_a_loaded_one(pool: Pool) -> None:
    assert pool.run(start_with_adagrad, 2) == [[], []]


def start_after_get_state_dict(rank: int, _workers: int) -> list[str]:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(FAMILIES["local"]))
    get_state_dict(model, optimizer := torch.optim.AdamW(model.parameters()))
    with logged() as lines:
        loops.step(model, optimizer, rank, 0)
    model.detach()
    return lines


def test_the_dummy_step_of_get_state_dict_is_not_taken_for_a_load(pool: Pool) -> None:
    assert not any("starts anew" in line for line in pool.run(start_after_get_state_dict, 2)[0])


def load_and_detach(_rank: int, _workers: int) -> None:
    training = Training("diloco")
    training.step(0)
    training.optimizer.load_state_dict(copy.deepcopy(training.optimizer.state_dict()))
    training.relaxed.detach()
    training.step(1)
    assert "relaxc" not in training.optimizer.state_dict()


def test_a_state_that_was_loaded_before_detach_does_not_travel_into_later_checkpoints(pool: Pool) -> None:
    pool.run(load_and_detach, 2)


def resume_in_automatic_mode(rank: int, _workers: int) -> None:
    saved = Training("diloco")
    saved.step(0)
    state = copy.deepcopy(saved.optimizer.state_dict())
    saved.relaxed.detach()
    model = relaxc.DistributedDataParallel(loops.mlp())
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.load_state_dict(state)
    assert "relaxc" in optimizer.state_dict(), "a plan may still attach"
    loops.step(model, optimizer, rank, 0)
    assert "relaxc" not in optimizer.state_dict()


def test_a_state_that_no_plan_takes_does_not_travel_into_later_checkpoints(pool: Pool) -> None:
    pool.run(resume_in_automatic_mode, 2)
