"""The states of low-rank specs with other workers. A worker's error means something only beside all other errors."""

from pathlib import Path
from typing import Any

import loops
import pytest
import torch
from matrix_specs import LOWRANK, MATRIX_SPECS
from pool import Pool
from same_members import end_view, same_members
from torch.nn.utils import parameters_to_vector, vector_to_parameters

Arrays = dict[str, Any]


def trained(rank: int, spec: str, steps: int, **options: Any) -> tuple[Any, Any, Any]:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer, **options)
    for t in range(steps):
        loops.step(model, optimizer, rank, t)
    return model, optimizer, relaxed


def of_kind(state: Arrays, prefix: str) -> Arrays:
    """Return one worker's values by their keys without the rank."""
    found = {key.rpartition("/")[0]: value for key, value in state.items() if key.startswith(prefix)}
    assert found
    return found


def state_after(rank: int, _workers: int, spec: str, steps: int, loaded: Arrays | None) -> Arrays:
    """Return the plan's state, with the weights as a further key."""
    model, _, relaxed = trained(rank, spec, steps)
    if loaded is not None:
        tensors = {key: torch.tensor(v) if isinstance(v, list) else v for key, v in loaded.items()}
        vector_to_parameters(tensors.pop("model"), model.parameters())
        relaxed.load_state_dict(tensors)
    state = relaxed.state_dict() | {"model": parameters_to_vector(model.parameters())}
    relaxed.detach()
    return {key: value.tolist() if torch.is_tensor(value) else value for key, value in state.items()}


@pytest.mark.slow
def test_another_number_of_workers_keeps_the_factors_and_the_mean_errors(pool: Pool) -> None:
    spec = MATRIX_SPECS["in place"]
    before = pool.run(state_after, 3, spec, 3, None)
    after = pool.run(state_after, 2, spec, 0, {key: value for state in before for key, value in state.items()})
    assert all(of_kind(state, "state/q/") == of_kind(before[0], "state/q/") for state in after)
    for prefix in ("state/error/", "residual/1/"):
        for key in of_kind(before[0], prefix):
            old, new = (torch.tensor([of_kind(each, prefix)[key] for each in states]) for states in (before, after))
            torch.testing.assert_close(new.mean(0), old.mean(0))


def assert_only_errors_are_cleared(before: Arrays, after: Arrays) -> None:
    assert all(torch.equal(value, after[key]) for key, value in before.items() if key.startswith("state/q/"))
    assert all(value.any() for key, value in of_kind(before, "state/error/").items() if "weight" in key)
    assert not any(value.any() for value in of_kind(after, "state/error/").values())


def resume_from_rank_0(rank: int, _workers: int, file: Path, saves_again: bool) -> None:
    model, optimizer, relaxed = trained(rank, LOWRANK, 3)
    if rank == 0:
        loops.save(file, model, optimizer)
    before = relaxed.state_dict()
    relaxed.detach()
    model, optimizer, relaxed = trained(rank, LOWRANK, 0)
    loops.load(file, model, optimizer)
    if saves_again:
        relaxed.load_state_dict(relaxed.state_dict())
    model(loops.batch(rank, 0)[0])  # The ranks compare their loads in the next training pass.
    assert_only_errors_are_cleared(before, relaxed.state_dict())
    relaxed.detach()


@pytest.mark.parametrize("saves_again", [False, True])
def test_the_files_of_rank_0_give_all_ranks_its_factors_and_not_its_errors(
    pool: Pool, tmp_path: Path, saves_again: bool
) -> None:
    """Trainer and Lightning resume in this way."""
    pool.run(resume_from_rank_0, 2, tmp_path / "saved.pt", saves_again)


def change_members(rank: int, workers: int, spec: str) -> None:
    with same_members(workers) as membership:
        model, optimizer, relaxed = trained(rank, spec, 3, membership=membership, check_every=1)
        before = relaxed.state_dict()
        end_view(membership)
        loss = loops.loss(model, loops.batch(rank, 3))
        assert membership.view.number == 2
        assert_only_errors_are_cleared(before, relaxed.state_dict())
        loss.backward()
        optimizer.step()
        loops.step(model, optimizer, rank, 4)
        relaxed.detach()


@pytest.mark.parametrize("spec", [LOWRANK, pytest.param(MATRIX_SPECS["in place"], marks=pytest.mark.slow)])
def test_a_change_of_members_keeps_the_factors_and_clears_the_errors(pool: Pool, spec: str) -> None:
    pool.run(change_members, 2, spec)
