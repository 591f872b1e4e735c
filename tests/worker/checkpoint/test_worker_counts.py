"""A state that another number of workers has saved. Delayed gradients and residuals still add up to the same mean."""

from itertools import product
from typing import Any

import loops
import numpy as np
import pytest
import torch
from cases import some_of
from pool import Pool

SPECS = {
    "all": "relax gradients { compress = two_means(64), feedback = both }",
    "late": "relax gradients { compress = 4bit, feedback = both, delay = 1, compensate = none }",
}
CASES = [(spec, *counts) for spec, counts in product(SPECS, [(4, 2), (2, 3), (3, 1), (2, 2)])]
State = dict[str, Any]


def plain(state: State) -> State:
    """Convert a state for another process."""
    wide = {k: v.float() if getattr(v, "dtype", None) == torch.bfloat16 else v for k, v in state.items()}
    return {k: v.numpy() if isinstance(v, torch.Tensor) else v for k, v in wide.items()}


def saved_by(rank: int, workers: int, spec: str) -> State:
    model = loops.mlp(width=200)
    relaxed = loops.attach(spec, model)
    for t in range(3):
        model.zero_grad()
        loops.backward(model, rank, t)
        loops.idle_step(relaxed)
    state = plain(relaxed.state_dict())
    relaxed.detach()
    return state


def loaded_by(rank: int, workers: int, spec: str, union: State) -> tuple[State, list[Any]]:
    """Return the state after loading, and the gradients of the following iteration."""
    model = loops.mlp(width=200)
    relaxed = loops.attach(spec, model)
    relaxed.load_state_dict({k: torch.from_numpy(v) if isinstance(v, np.ndarray) else v for k, v in union.items()})
    state = plain(relaxed.state_dict())
    loops.backward(model, rank, 3)
    after = [g.numpy() for g in loops.gradients(model)]
    relaxed.detach()
    return state, after


def whole(union: State, kind: str, name: str, workers: int) -> Any:
    exchange = "grad" if any(key.startswith("residual/grad/") for key in union) else "0"  # A delay is a program.
    return [union.get(f"{kind}/{exchange}/{name}/rank{r}") for r in range(workers)]


@pytest.mark.parametrize(("spec", "old", "new"), some_of(CASES, ("all", 2, 3)))
def test_the_mean_of_residuals_and_delayed_gradients_is_kept(pool: Pool, spec: str, old: int, new: int) -> None:
    before = {k: v for state in pool.run(saved_by, old, SPECS[spec]) for k, v in state.items()}
    answers = pool.run(loaded_by, new, SPECS[spec], before)
    after = {k: v for state, _ in answers for k, v in state.items()}
    names = [name for name, _ in loops.mlp(width=200).named_parameters()]
    assert after["workers"] == new and after["iterations"] == 3
    for name in names:
        mine, theirs = whole(before, "residual", name, old), whole(after, "residual", name, new)
        rounding = 2**-8 * np.abs(theirs).max()  # of bf16
        np.testing.assert_allclose(sum(theirs) / new, sum(mine) / old, atol=rounding)
        owned, dealt = whole(before, "owner", name, old), whole(after, "owner", name, new)
        assert (
            sum(s.size for s in dealt if s is not None) == sum(s.size for s in owned if s is not None) == theirs[0].size
        )
        # The owners' residuals have the same values, however they are divided among the workers.
        np.testing.assert_allclose(
            np.sort(np.concatenate([s for s in dealt if s is not None])),
            np.sort(np.concatenate([s for s in owned if s is not None])),
        )
    for rank in range(1, new):
        for mine, theirs in zip(answers[0][1], answers[rank][1], strict=True):
            np.testing.assert_array_equal(mine, theirs)


def test_a_state_without_all_workers_is_refused(pool: Pool) -> None:
    states = pool.run(saved_by, 3, SPECS["all"])
    half = {k: v for state in states[:2] for k, v in state.items()}
    for good, (kind, text) in pool.answers(loaded_by, 2, SPECS["all"], half):
        assert not good and kind == "ExchangeError"
        assert "RX0606" in text and "union of the state_dicts of all 3 workers" in text
