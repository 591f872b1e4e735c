"""A chosen plan leaves nothing in a checkpoint, and each start begins with torch's own exchange."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from choosing import FAST_LINK, SLOW, SLOW_LINK, assert_equal_on_all_ranks, count, in_order, train
from pool import Pool
from simulated_link import TORCH, simulated_link
from torch import nn

import relaxc

TORCH_KEYS = {"state", "param_groups"}


def start(wrap: Any = relaxc.DistributedDataParallel, **options: Any) -> tuple[Any, torch.optim.Optimizer]:
    model = wrap(loops.mlp(), **options)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def load(model: nn.Module, optimizer: torch.optim.Optimizer, saved: Any) -> None:
    weights, of_optimizer = copy.deepcopy(saved)
    model.load_state_dict(weights)
    optimizer.load_state_dict(of_optimizer)


def save_and_resume(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model, optimizer = start()
        assert train(model, optimizer, link, 20)[-1] == "four_bits"
        assert set(optimizer.state_dict()) == TORCH_KEYS and model.relaxed.state_dict() == {}
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        load(model, optimizer, saved)
        model.relaxed.load_state_dict({})
        assert set(train(model, optimizer, link, 3)) == {"four_bits"} and not count("plan starts anew", link)
    found = []
    with simulated_link("ab", FAST_LINK) as link:
        for wrap in (relaxc.DistributedDataParallel, nn.parallel.DistributedDataParallel):
            model, optimizer = start(wrap)
            load(model, optimizer, saved)
            assert set(train(model, optimizer, link, 12)) == {TORCH}
            found.append(loops.weights(model))
    loops.same(*found)
    with simulated_link("ab", SLOW_LINK) as link, patch("os.fork", side_effect=AssertionError("a trace")):
        model, optimizer = start()
        load(model, optimizer, saved)
        assert in_order(train(model, optimizer, link, 12)) == [TORCH, "four_bits"]


def test_a_checkpoint_has_only_the_keys_of_torch_and_a_resumed_run_chooses_anew(pool: Pool) -> None:
    pool.run(save_and_resume, 2)


def save_with_spec(rank: int, workers: int, spec: str, folder: Path) -> None:
    model, optimizer = start(spec=spec)
    for step in range(9):
        loops.step(model, optimizer, rank, step)
    torch.save([model.state_dict(), optimizer.state_dict()], folder / f"{rank}.pt")
    model.detach()


def resume_without_spec(rank: int, workers: int, earlier_steps: int, has_own_file: bool, folder: Path) -> int:
    """Return the number of lines that report an average."""
    saved = torch.load(folder / f"{rank if has_own_file else 0}.pt")
    assert "relaxc" in saved[1]
    with simulated_link("ab", SLOW_LINK) as link:
        model, optimizer = start()
        train(model, optimizer, link, earlier_steps)
        load(model, optimizer, saved)
        train(model, optimizer, link, 1)
        assert set(optimizer.state_dict()) == TORCH_KEYS
        assert train(model, optimizer, link, 20)[-1] == "four_bits"
        assert set(optimizer.state_dict()) == TORCH_KEYS and not count("resumes", link)
    assert_equal_on_all_ranks([*model.parameters(), *(each["exp_avg"] for each in optimizer.state.values())])
    return count("the ranks have loaded different weights or optimizer states", link)


@pytest.mark.parametrize(
    ("spec", "earlier_steps", "has_own_file", "averages"),
    [
        ("late_updates", 0, True, 1),
        ("four_bits", 20, True, 0),
        pytest.param("late_updates", 20, True, 1, marks=SLOW),
        pytest.param("late_updates", 0, False, 0, marks=SLOW),
    ],
)
def test_a_run_without_a_spec_drops_the_state_of_a_spec_and_averages_ranks_that_differ(
    pool: Pool, spec: str, earlier_steps: int, has_own_file: bool, averages: int, tmp_path: Path
) -> None:
    pool.run(save_with_spec, 2, spec, tmp_path)
    assert pool.run(resume_without_spec, 2, earlier_steps, has_own_file, tmp_path) == [averages] * 2
