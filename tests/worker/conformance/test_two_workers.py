"""Between two workers, `route = auto` takes the route `gather`."""

from typing import Any

import loops
import pytest
import torch
from families import FAMILIES
from pool import Pool

AUTO = FAMILIES["compressed"]


def trained(rank: int, _workers: int, spec: str, state: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the weights and the plan's state after 4 steps, or directly after loading `state`."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    if state is not None:
        relaxed.load_state_dict({k: torch.tensor(v) if isinstance(v, list) else v for k, v in state.items()})
    for iteration in range(4 if state is None else 0):
        loops.step(model, optimizer, rank, iteration)
    values = relaxed.state_dict() | model.state_dict()
    relaxed.detach()
    return {key: value.tolist() if isinstance(value, torch.Tensor) else value for key, value in values.items()}


PROGRAMS = {
    "updates": "relax updates { every = 2, compress = 4bit, route = auto }",
    "late updates": "relax updates { every = 2, delay = 1, compress = 4bit, route = auto }",
    "sum in an expression": "algorithm a { step  weight = sum(weight, compress = bf16, route = auto) / workers }\nrelax with a",
}


def test_two_workers_exchange_gradients_with_the_bits_of_gather(pool: Pool) -> None:
    auto, gather = (pool.run(trained, 2, text)[0] for text in (AUTO, AUTO.replace(" }", ", route = gather }")))
    assert auto["0.weight"] == gather["0.weight"] and not any(key.startswith("owner/") for key in auto)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_has_the_bits_of_gather_on_two_workers_and_of_all_on_three(pool: Pool, name: str) -> None:
    spec = PROGRAMS[name]
    for workers, route in ((2, "gather"), (3, "all")):
        auto, fixed = (pool.run(trained, workers, text)[0] for text in (spec, spec.replace("auto", route)))
        assert auto["0.weight"] == fixed["0.weight"] and auto.keys() == fixed.keys()


def unsent(states: list[dict[str, Any]]) -> float:
    """Return the sum of the compression errors that later means of a parameter still have to include."""
    of_workers = (sum(state[f"residual/grad/0.weight/rank{rank}"]) for rank, state in enumerate(states))
    of_owners = (sum(state.get(f"owner/grad/0.weight/rank{rank}", ())) for rank, state in enumerate(states))
    return sum(of_workers) / len(states) + sum(of_owners)


@pytest.mark.parametrize(("before", "after"), [(3, 2), (2, 3)])
def test_a_state_keeps_its_compression_errors_on_the_other_route(pool: Pool, before: int, after: int) -> None:
    saved = pool.run(trained, before, AUTO)
    loaded = pool.run(trained, after, AUTO, {key: value for state in saved for key, value in state.items()})
    assert unsent(loaded) == pytest.approx(unsent(saved), abs=2e-4)
