"""torch's `get_state_dict` steps an optimizer without a state, to create it. This step is no iteration of the plan."""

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
