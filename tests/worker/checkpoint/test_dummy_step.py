"""Libraries step an optimizer without a state, to create it for a checkpoint. This step is no iteration of the plan."""

from pathlib import Path

import loops
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from cases import some_of
from families import FAMILIES
from pool import Pool
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

SPECS = FAMILIES | {name: name for name in ("delayed_sgd", "late_updates", "dion", "one_bit_adam")}
SYNCHRONOUS = [name for name in SPECS if name != "asynchronous"]


def resume(rank: int, _workers: int, name: str, folder: Path) -> None:
    results, own, key = [], f"optimizer{rank}", f"relaxed{rank}"
    for resumes in (False, True):
        model = loops.mlp()
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0)
        relaxed = loops.plan(SPECS[name]).attach(model, optimizer)
        for step in range(0 if resumes else 5):
            loops.step(model, optimizer, rank, step)
        state = dict(zip(("model", own), get_state_dict(model, optimizer), strict=True))
        if resumes:
            dcp.load(state := state | {key: None}, checkpoint_id=folder)
            options = StateDictOptions(strict=name != "dion")  # Its optimizer never updates the matrices.
            set_state_dict(
                model, optimizer, model_state_dict=state["model"], optim_state_dict=state[own], options=options
            )
            relaxed.load_state_dict(state[key][0])
        else:
            dcp.save(state | {key: (relaxed.state_dict(),)}, checkpoint_id=folder)
        for step in range(5, 10):
            loops.step(model, optimizer, rank, step)
        results.append(loops.weights(model))
        relaxed.detach()
    loops.same(*results)


@pytest.mark.parametrize("name", some_of(SYNCHRONOUS, "delayed", "dion"))
def test_the_moments_of_adam_are_loaded_after_attach(pool: Pool, name: str, tmp_path: Path) -> None:
    pool.run(resume, 2, name, tmp_path)


def save_sgd(rank: int, _workers: int, name: str) -> None:
    """SGD has no state, so each call steps it."""
    results = []
    for saves in (False, True):
        model = loops.mlp()
        relaxed = loops.plan(SPECS[name]).attach(model, optimizer := torch.optim.SGD(model.parameters(), 0.1))
        for step in range(6):
            optimizer.zero_grad()
            if saves and rank == 0:
                get_state_dict(model, optimizer)
            assert relaxed.iterations == step
            loops.step(model, optimizer, rank, step)
        dist.barrier()
        results.append(loops.weights(model))
        relaxed.detach()
    if name != "asynchronous":
        loops.same(*results)


@pytest.mark.parametrize("name", FAMILIES)
def test_saving_a_stateless_optimizer_does_not_change_the_run(pool: Pool, name: str) -> None:
    pool.run(save_sgd, 2, name)


def step_with_zeros(optimizer: torch.optim.Optimizer, rate: float) -> None:
    """torchtitan makes this step with a rate of 0, and torchtnt keeps the rate."""
    (group,) = optimizer.param_groups
    before, group["lr"] = group["lr"], rate
    for parameter in group["params"]:
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step(closure=None)
    optimizer.zero_grad()
    group["lr"] = before


def create_state(_rank: int, _workers: int, name: str, rate: float) -> None:
    model = loops.mlp()
    relaxed = loops.plan(SPECS[name]).attach(model, optimizer := torch.optim.AdamW(model.parameters(), 0.01))
    step_with_zeros(optimizer, rate)
    assert relaxed.iterations == 0 and len(optimizer.state) == len(list(model.parameters()))
    relaxed.detach()


@pytest.mark.parametrize("rate", [0, 0.01])
@pytest.mark.parametrize("name", some_of(list(FAMILIES), "delayed", "local"))
def test_the_step_of_another_library_creates_the_state(pool: Pool, name: str, rate: float) -> None:
    pool.run(create_state, 2, name, rate)


def state_after_a_trial_pass(rank: int, _workers: int, name: str) -> int:
    model = loops.mlp()
    relaxed = loops.plan(SPECS[name]).attach(model, optimizer := torch.optim.AdamW(model.parameters(), 0.01))
    loops.backward(model, rank, 0)
    optimizer.zero_grad()
    _, saved = get_state_dict(model, optimizer)
    relaxed.detach()
    return sum("exp_avg" in each for each in saved["state"].values())


@pytest.mark.parametrize("name", ["delayed_sgd", "local"])
def test_a_backward_pass_that_probes_the_memory_does_not_hide_the_dummy_step(pool: Pool, name: str) -> None:
    assert pool.run(state_after_a_trial_pass, 2, name) == [len(list(loops.mlp().parameters()))] * 2


def train_with_zeros(rank: int, _workers: int, name: str, habit: str) -> None:
    model = loops.mlp()
    optimizer = (torch.optim.SGD if habit == "clears in place" else torch.optim.AdamW)(model.parameters(), 0.0)
    relaxed = loops.plan(SPECS[name]).attach(model, optimizer)
    for step in range(8):
        optimizer.zero_grad(set_to_none=habit != "clears in place")
        if habit == "has no loss":
            (0 * loops.loss(model, loops.batch(rank, step))).backward()
        elif (rank, step) != (1, 2):
            loops.backward(model, rank, step)
        elif habit == "makes zeros":
            step_with_zeros(optimizer, 0.0)
            continue
        optimizer.step()
        assert relaxed.iterations == step + 1
    relaxed.detach()


@pytest.mark.parametrize(
    ("name", "habit"),
    [("delayed", "has no loss"), ("local", "has no loss"), ("local", "clears in place"), ("local", "makes zeros")],
)
def test_a_real_step_with_zeros_and_a_rate_of_0_counts(pool: Pool, name: str, habit: str) -> None:
    """With the last two habits, rank 1 has no batch in one step."""
    pool.run(train_with_zeros, 2, name, habit)
