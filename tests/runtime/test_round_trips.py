"""Over a long link each message takes a round trip, so their number must not grow with the number of tensors."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import loops
import pytest
import torch
from pool import Pool
from torch import nn

from relaxc.comm.process_groups import ProcessGroups

pytestmark = pytest.mark.slow

TO_CONNECT = 2
"""The calls that connect the channels of a plan."""


@contextmanager
def counted(counts: dict[str, int], name: str) -> Iterator[None]:
    """Count the collective calls of relaxc's Python code."""
    original = ProcessGroups.collective
    counts[name] = 0

    def collective(groups: ProcessGroups, *arguments: Any, **options: Any) -> None:
        counts[name] += 1
        original(groups, *arguments, **options)

    ProcessGroups.collective = collective  # type: ignore[method-assign]
    try:
        yield
    finally:
        ProcessGroups.collective = original  # type: ignore[method-assign]


def messages(rank: int, workers: int, layers: int, spec: str) -> dict[str, int]:
    torch.manual_seed(rank)  # models that differ have to be sent
    model = nn.Sequential(*(nn.Linear(3, 3) for _ in range(layers)), nn.BatchNorm1d(3))
    optimizer, plan = loops.sgd(model), loops.plan(spec)
    counts: dict[str, int] = {}
    with counted(counts, "attach"):
        relaxed = plan.attach(model, optimizer)
    for other in loops.everywhere(loops.weights(model), workers):
        loops.same(loops.weights(model), other)
    with counted(counts, "steps"):
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.ones(2, 3)).sum().backward()
            optimizer.step()
    with counted(counts, "consensus"), relaxed.consensus():
        pass
    with counted(counts, "state"):
        relaxed.load_state_dict(relaxed.state_dict())
    counts["exchanges"] = int(relaxed.stats()["exchanges"] + relaxed.stats().get("program_exchanges", 0))
    relaxed.detach()
    return counts


@pytest.mark.parametrize("spec", [loops.CODED, "relax with local_sgd { period = 2 }"])
def test_more_tensors_take_no_more_messages(pool: Pool, spec: str) -> None:
    few, many = (pool.run(messages, 2, layers, spec) for layers in (5, 150))
    # If the weights differ between the workers, a load checks that the model has weights that some worker has saved.
    # Many checksums don't fit into the first message of a gather, and follow in a second one.
    loads = [counts.pop("state") for counts in (*few, *many)]
    assert loads == ([0, 0, 0, 0] if spec == loops.CODED else [2, 2, 3, 3])
    assert few == many
    # The comparison, the checksums of the tensors, the tensors that differ, and the confirmation of success.
    # With local steps, the workers also ask each other whether they have loaded their own weights.
    assert few[0]["attach"] <= (4 if spec == loops.CODED else 5) + TO_CONNECT


def test_equal_models_are_not_sent(pool: Pool) -> None:
    assert pool.run(equal, 2) == [2 + TO_CONNECT] * 2  # the comparison, and the confirmation of success


def equal(_rank: int, _workers: int) -> int:
    counts: dict[str, int] = {}
    model = loops.mlp()
    with counted(counts, "attach"):
        relaxed = loops.plan(loops.CODED).attach(model, loops.sgd(model))
    relaxed.detach()
    return counts["attach"]
