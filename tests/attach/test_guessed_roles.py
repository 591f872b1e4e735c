"""If a spec selects by a role that had to be guessed, each way to attach it gives one warning."""

from contextlib import ExitStack
from itertools import chain
from typing import Any

import loops
import pytest
import torch
from log_lines import warned
from ordinary_models import HeadFirst, X
from pool import Pool
from same_members import same_members
from torch import nn
from trace_orders import without_trace

import relaxc

BY_OUTPUT = "relax gradients for output\nrelax gradients"
FORWARDS = {
    "plain": lambda m, h: m.head(h),
    "guard": lambda m, h: h.sum() * 0 if h.isnan().any() else m.head(h),
    "hidden state": lambda m, h: torch.cat([m.head(h), h], 1),
    "no trace": lambda m, h: m.head(h),
    "unknown head": lambda m, h: torch.cdist(h, m.head.weight) + m.head.bias,
}


def train(model: nn.Module, optimizer: torch.optim.Optimizer, attached: Any) -> None:
    for _ in range(3):
        model(X).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    attached.detach()


def guesses(rank: int, workers: int, way: str, forward: str, spec: str = BY_OUTPUT) -> list[str]:
    """Attach the spec to a model whose head is registered first, and return the warnings about guesses."""
    model: Any = HeadFirst(FORWARDS[forward])
    optimizer, plan = loops.sgd(model), loops.plan(spec)
    with without_trace(forward == "no trace"), warned() as lines, ExitStack() as stack:
        options: dict[str, Any] = {"sample": X} if "sample" in way else {}
        if "elastic" in way:
            options["membership"] = stack.enter_context(same_members(workers))
        if "compiled" in way:
            plan = relaxc.compile(spec, model=model, sample=X)
        if "Exchange" in way:
            stack.enter_context(relaxc.Exchange(plan, model)).state_dict()
        elif "wrapper" in way:
            model = relaxc.DistributedDataParallel(model, spec=plan, **options)
            train(model, optimizer, model)
        else:
            train(model, optimizer, plan.attach(model, optimizer, **options))
    return [line for line in lines if "guess" in line]


@pytest.mark.parametrize(
    ("way", "forward", "reason"),
    [
        ("attach", "plain", "the model was not traced with a sample"),
        ("Exchange", "plain", "the model was not traced with a sample"),
        ("elastic attach", "plain", "the model was not traced with a sample"),
        ("attach with a sample", "no trace", "the graph of the forward pass can't be read"),
        ("wrapper", "no trace", "the graph of the forward pass can't be read"),
        ("wrapper", "unknown head", "the FX graph doesn't show how the model uses some parameters"),
    ],
)
def test_a_guess_by_the_order_of_the_modules_is_named(pool: Pool, way: str, forward: str, reason: str) -> None:
    (warning,) = chain(*pool.run(guesses, 2, way, forward))
    chosen, example = ("head.weight", "head") if forward == "unknown head" else ("body.weight", "body")
    assert f"the role `output`, which relaxc had to guess, since {reason}" in warning
    assert f"gives this role to {chosen}. " in warning and f'such as `"{example}.weight"`, or delete it' in warning


@pytest.mark.parametrize("way", ["attach with a sample", "wrapper", "elastic wrapper", "compiled Exchange"])
def test_a_role_that_the_graph_leaves_open_is_named(pool: Pool, way: str) -> None:
    (warning,) = chain(*pool.run(guesses, 2, way, "hidden state"))
    assert "the FX graph doesn't show" in warning
    assert "gives this role to head.weight, but not to body.weight. " in warning


@pytest.mark.parametrize(
    ("way", "forward", "spec"),
    [
        ("wrapper", "plain", BY_OUTPUT),
        ("wrapper", "guard", BY_OUTPUT),
        ("attach", "plain", BY_OUTPUT.replace("output", '"head.weight"')),
        ("attach", "plain", BY_OUTPUT.replace("output", "output and rows >= 256")),
        ("attach", "plain", BY_OUTPUT.replace("output", "embedding or bias")),
        ("wrapper", "hidden state", f'relax gradients for "body.*"\n{BY_OUTPUT}'),
    ],
)
def test_there_is_no_warning_if_no_guess_decides_a_statement(pool: Pool, way: str, forward: str, spec: str) -> None:
    assert pool.run(guesses, 2, way, forward, spec) == [[], []]


def of_a_model_that_ends_with_a_norm(_rank: int, _workers: int) -> list[str]:
    model = nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8))
    with warned() as lines:
        train(model, optimizer := loops.sgd(model), loops.plan(BY_OUTPUT).attach(model, optimizer))
    return lines


def test_the_warning_says_if_the_guess_finds_no_output_layer(pool: Pool) -> None:
    assert "The guess gives this role to no parameter." in pool.run(of_a_model_that_ends_with_a_norm, 2)[0][-1]


def of_a_model_that_names_its_head(_rank: int, _workers: int) -> None:
    model: Any = HeadFirst(FORWARDS["plain"])
    model.get_output_embeddings = lambda: model.head
    with warned() as lines:
        attached = loops.plan(BY_OUTPUT).attach(model, optimizer := loops.sgd(model))
        assert [p.name for p in attached._worker.parameters.parameters if "output" in p.roles] == ["head.weight"]
        train(model, optimizer, attached)
    assert not lines, lines


def test_a_model_that_names_its_output_layer_needs_no_sample(pool: Pool) -> None:
    pool.run(of_a_model_that_names_its_head, 2)
