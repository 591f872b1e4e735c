"""The depth of the pipeline follows the latency that attach measures, and never changes a result."""

from __future__ import annotations

import time
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import pytest
from fixed_gradients import backward, model_of
from pool import Pool

from relaxc.runtime.comm import process_groups
from relaxc.schedule.pieces import pipeline_depth

pytestmark = pytest.mark.slow

SHAPES = dict.fromkeys("abcd", (140, 140))


def test_the_depth_grows_with_the_latency() -> None:
    assert [pipeline_depth(latency) for latency in (0.0, 0.0015, 0.0035, 0.1)] == [1, 1, 3, 8]


def train(rank: int, workers: int, spec: str, latency: float) -> tuple[int, list[bytes]]:
    """Return the depth and the trained weights. Only the last rank reports `latency`; its backward is slow."""
    is_last = rank == workers - 1
    model, plan = model_of(SHAPES), loops.plan(spec)
    for parameter in model.values():
        parameter.register_hook(lambda _: time.sleep(0.02 * is_last))
    sizes = {"piece_bytes": 1000, "few_piece_bytes": 1000, "first_bucket_bytes": 1, "coded_bucket_bytes": 1}
    many_pieces = type(plan)(msgspec.structs.replace(plan.manifest, **sizes), plan.library, plan.runtime)
    optimizer = loops.sgd(model)
    with patch.object(process_groups, "_measure_latency", return_value=latency * is_last):
        relaxed: Any = many_pieces.attach(model, optimizer)
    for iteration in range(2):
        optimizer.zero_grad()
        backward(model, rank, iteration)
        optimizer.step()
    relaxed.detach()
    return relaxed._attachment.connection.pipeline_depth, [p.detach().numpy().tobytes() for p in model.values()]


@pytest.mark.parametrize("spec", [loops.CODED, "moniqua"])
def test_the_highest_latency_sets_the_depth_and_the_weights_stay_the_same(pool: Pool, spec: str) -> None:
    weights = [weights for _, weights in pool.run(train, 3, spec, 0.0)]
    for latency, depth in ((0.0035, 3), (0.025, 8)):
        assert pool.run(train, 3, spec, latency) == [(depth, of_rank) for of_rank in weights]
