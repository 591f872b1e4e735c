"""A run that resumes goes on with the rung of its checkpoint, if all ranks have loaded it and may take it."""

from __future__ import annotations

from pathlib import Path

import loops
import pytest
import torch
import torch.distributed as dist
from choosing import FAST_LINK, SLOW, SLOW_LINK, assert_equal_on_all_ranks, count, train
from pool import Pool
from simulated_link import only, simulated_link

import relaxc


def start() -> tuple[relaxc.DistributedDataParallel, torch.optim.Optimizer]:
    model = relaxc.DistributedDataParallel(loops.mlp(), timeout=60)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def save(rank: int, workers: int, hosts: str, name: str, folder: Path) -> list[torch.Tensor]:
    """Save a run that has kept a rung, and return the weights of five steps later."""
    with simulated_link(hosts, SLOW_LINK, "fastest", wanted=only(name)) as link:
        model, optimizer = start()
        assert train(model, optimizer, link, 25)[-1] == name
        torch.save([model.state_dict(), optimizer.state_dict(), model.relaxed.state_dict()], folder / f"{rank}.pt")
        train(model, optimizer, link, 5)
        return loops.weights(model)


def resume(rank: int, workers: int, hosts: str, way: str, folder: Path) -> tuple[set[str], list, list[str]]:
    """Return the rungs and the weights of five steps, and the log."""
    with simulated_link(hosts, FAST_LINK, "allreduce" if way == "beyond the limit" else "fastest") as link:
        model, optimizer = start()
        relaxed = model.attach() if way in ("state_dict", "after attach") else None
        weights, of_optimizer, of_plan = torch.load(folder / f"{0 if way == 'rank 0' else rank}.pt")
        model.load_state_dict(weights)
        if way in ("state_dict", "no entry") or (way == "one entry" and rank == 1):
            del of_optimizer["relaxc"]
        optimizer.load_state_dict(of_optimizer)
        if way == "state_dict":
            relaxed.load_state_dict(of_plan)
        rungs = train(model, optimizer, link, 5)
        if not model.is_attached:
            assert_equal_on_all_ranks([*model.parameters(), *(each["exp_avg"] for each in optimizer.state.values())])
        return set(rungs), loops.weights(model), link.lines


@pytest.mark.parametrize(
    ("hosts", "name", "way"),
    [
        ("ab", "four_bits", "each rank"),
        pytest.param("aabb", "late_updates", "each rank", marks=SLOW),
        pytest.param("aabb", "late_updates", "rank 0", marks=SLOW),
        pytest.param("ab", "late_updates", "after attach", marks=SLOW),
        pytest.param("ab", "late_updates", "state_dict", marks=SLOW),
    ],
)
def test_a_resumed_run_goes_on_with_its_rung(pool: Pool, hosts: str, name: str, way: str, tmp_path: Path) -> None:
    wanted = pool.run(save, len(hosts), hosts, name, tmp_path)[0]
    rungs, found, lines = pool.run(resume, len(hosts), hosts, way, tmp_path)[0]
    assert rungs == {name}
    assert f"the run goes on with {name}, since its checkpoint was saved with this plan" in lines
    loops.close(found, wanted, 0.1 if way == "rank 0" else 0)


@pytest.mark.parametrize("way", ["beyond the limit", *(pytest.param(x, marks=SLOW) for x in ("no entry", "one entry"))])
def test_a_run_that_cannot_take_its_rung_averages_the_states_of_local_steps(
    pool: Pool, way: str, tmp_path: Path
) -> None:
    wanted = pool.run(save, 2, "ab", "late_updates", tmp_path)[0]
    rungs, found, lines = pool.run(resume, 2, "ab", way, tmp_path)[0]
    assert rungs == {"allreduce"}
    assert sum("the ranks have loaded different optimizer states" in line for line in lines) == 1
    assert any("late_updates needs `--up-to late_updates`" in line for line in lines) == (way == "beyond the limit")
    loops.close(found, wanted, 0.1)


def with_loaded_states(rank: int, workers: int, are_equal: bool) -> None:
    with simulated_link("ab", FAST_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)
        for parameter in model.parameters():
            optimizer.state[parameter]["momentum_buffer"] = torch.full_like(
                parameter, 1 if are_equal else dist.get_rank()
            )
        train(model, optimizer, link, 5)
    assert count("different optimizer states", link) == (not are_equal)
    assert_equal_on_all_ranks(model.parameters())


@pytest.mark.parametrize("are_equal", [True, False])
def test_only_different_optimizer_states_are_averaged(pool: Pool, are_equal: bool) -> None:
    pool.run(with_loaded_states, 2, are_equal)
