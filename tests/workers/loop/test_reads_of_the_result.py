"""Code that reads the weights between two training passes: passes under no_grad(), hooks of the step, and saves.

torch's DistributedDataParallel is the oracle.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import loops
import pytest
import torch
from families import FAMILIES
from log_lines import warned
from pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import relaxc

DILOCO = FAMILIES["diloco"]
Loop = Callable[[nn.Module, int, int], object]
"""Takes the model, the rank and the iteration, and computes the gradients of a step."""


def wrap(module: nn.Module, spec: str | None) -> Any:
    if spec is None:
        return TorchDDP(module)
    return relaxc.DistributedDataParallel(module, spec=loops.plan(spec), advise=False)


def train(rank: int, spec: str | None, loop: Loop, steps: int = 7) -> tuple[list[Any], list[str]]:
    """Return the result of `loop` in each step, and the warnings."""
    model = wrap(loops.mlp(), spec)
    optimizer = loops.sgd(model)
    results = []
    with warned() as lines:
        for t in range(steps):
            optimizer.zero_grad()
            results.append(loop(model, rank, t))
            optimizer.step()
    if spec is not None:
        model.detach()
    return results, lines


# --- passes under no_grad()


def cached_gradients(model: nn.Module, rank: int, t: int) -> bool:
    """Return whether both passes have the same output."""
    x, y = loops.batch(rank, t)
    with torch.no_grad():
        cached = model(x)
    again = model(x)
    again.backward((cached - y) / y.numel())
    return torch.equal(cached, again)


def rollout(model: Any, rank: int, t: int) -> None:
    """The policy acts on one observation after the other, and trains on a shuffled copy of them."""
    x, y = loops.batch(rank, t)
    with torch.inference_mode():
        for observations in x.split(2):
            model.module[:2](observations)
    order = [3, 0, 2, 1]
    loops.loss(model, (x[order], y[order])).backward()


def old_probabilities(model: nn.Module, rank: int, t: int) -> None:
    with torch.no_grad():
        model.eval()(loops.batch(rank, t)[0])
    loops.backward(model.train(), rank, t)


def evaluation(data: Callable[[int, int], torch.Tensor], has_eval_mode: bool = True, batches: int = 100) -> Loop:
    def loop(model: nn.Module, rank: int, t: int) -> None:
        with torch.no_grad():
            model.train(not has_eval_mode)(data(rank, t))
        loops.backward(model.train(), rank, t % batches)

    return loop


def training_set(rank: int, t: int) -> torch.Tensor:
    return torch.cat([loops.batch(rank, each)[0] for each in range(7)]).roll(t, 0)


EVALUATIONS = {
    "held out": evaluation(lambda rank, t: loops.batch(9, 0)[0]),
    "without eval()": evaluation(lambda rank, t: loops.batch(9, t)[0], has_eval_mode=False),
    "the last batch": evaluation(lambda rank, t: loops.batch(rank, max(t - 1, 0))[0], has_eval_mode=False),
    "the only batch": evaluation(lambda rank, t: loops.batch(rank, 0)[0], batches=1),
    "the training set": evaluation(training_set),
}


def without_a_result(rank: int, _workers: int, statement: str) -> None:
    wanted = train(rank, None, cached_gradients)
    assert train(rank, f"{statement} result = none }}", cached_gradients) == wanted == ([True] * 7, [])
    assert train(rank, f"{statement} }}", cached_gradients)[0] != wanted[0]


@pytest.mark.parametrize(
    "statement",
    [
        "relax with diloco { period = 4, momentum = 0.5,",
        *(
            pytest.param(statement, marks=pytest.mark.slow)
            for statement in ("relax with late_updates {", "relax with late_rounds {", "relax updates { every = 2,")
        ),
    ],
)
def test_without_a_result_both_passes_of_a_step_have_the_same_weights(pool: Pool, statement: str) -> None:
    pool.run(without_a_result, 2, statement)


def warnings_of(rank: int, _workers: int, spec: str, loop: Loop | str) -> list[str]:
    return train(rank, spec, EVALUATIONS[loop] if isinstance(loop, str) else loop)[1]


@pytest.mark.parametrize("loop", [cached_gradients, rollout, old_probabilities])
@pytest.mark.parametrize("spec", [DILOCO, "late_updates", FAMILIES["delayed"]])
def test_a_loop_that_feeds_the_result_into_its_step_gets_one_warning(pool: Pool, spec: str, loop: Loop) -> None:
    (line,), others = pool.run(warnings_of, 2, spec, loop)
    assert "`result = none`" in line and not others


@pytest.mark.parametrize("name", EVALUATIONS)
def test_an_evaluation_in_each_step_gets_no_warning(pool: Pool, name: str) -> None:
    assert pool.run(warnings_of, 2, DILOCO, name) == [[], []]


# --- hooks of the step


def hook_sees_the_loop_s_values(rank: int, spec: str | None) -> list[bool]:
    model = wrap(loops.mlp(), spec)
    optimizer = loops.sgd(model)
    in_hook: list[Any] = []
    optimizer.register_step_post_hook(lambda *_: in_hook.append(loops.weights(model) + loops.gradients(model)))
    equal = []
    for t in range(5):
        loops.step(model, optimizer, rank, t)
        after_step: list[Any] = loops.weights(model) + loops.gradients(model)
        equal.append(all(a is not None and torch.equal(a, b) for a, b in zip(in_hook.pop(), after_step, strict=True)))
    if spec is not None:
        model.detach()
    return equal


def hooked(rank: int, _workers: int, spec: str) -> None:
    assert hook_sees_the_loop_s_values(rank, spec) == hook_sees_the_loop_s_values(rank, None) == [True] * 5


@pytest.mark.parametrize("spec", [*FAMILIES.values(), "late_updates"], ids=[*FAMILIES, "updates"])
def test_a_hook_of_the_step_sees_what_the_loop_sees_after_the_step(pool: Pool, spec: str) -> None:
    pool.run(hooked, 2, spec)


def two_models(rank: int, _workers: int) -> None:
    """Rank 1 skips the step that ends a round. It then runs the plans in the order of the forward passes."""
    models = [wrap(loops.mlp(), FAMILIES["local"]) for _ in range(2)]
    optimizer = loops.sgd(nn.ModuleList(models))
    for t in range(8):
        optimizer.zero_grad()
        for model in models:
            loops.backward(model, rank, t)
        if (rank, t) != (1, 3):
            optimizer.step()
    for model in models:
        model.detach()


def test_the_plans_of_one_optimizer_keep_their_order(pool: Pool) -> None:
    pool.run(two_models, 2)


# --- saves


def saved_steps(spec: str | None, steps: int) -> tuple[int, list[str]]:
    """Return the steps in the saved model, and the warnings. Each step adds 1 to the weight."""
    model = wrap(nn.Linear(1, 1, bias=False), spec)
    nn.init.zeros_(model.module.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with warned() as lines:
        for _ in range(steps):
            optimizer.zero_grad()
            (-model(torch.ones(1))).backward()
            optimizer.step()
        saved = round(model.module.state_dict()["weight"].item())
        if spec is not None:
            model.detach()
    return saved, lines


def short_runs(_rank: int, _workers: int, spec: str) -> None:
    for steps in (12, 13, 14, 20, 21):
        saved, lines = saved_steps(spec, steps)
        missing = saved_steps(None, steps)[0] - saved
        assert len(lines) == (missing > 4), (steps, missing, lines)
        assert all(f"lack the last {missing} of {steps} steps" in line and "--up-to" in line for line in lines), lines


@pytest.mark.parametrize(
    "spec",
    [
        "relax with late_rounds { period = 8, late = 5, momentum = 0, rate = 1, keep = 1, compress = none }",
        pytest.param("relax updates { every = 8, delay = 5, momentum = 0, rate = 1 }", marks=pytest.mark.slow),
        pytest.param("relax updates { every = 8, momentum = 0, rate = 1 }", marks=pytest.mark.slow),
    ],
)
def test_a_saved_model_says_how_many_steps_it_lacks(pool: Pool, spec: str) -> None:
    pool.run(short_runs, 2, spec)
