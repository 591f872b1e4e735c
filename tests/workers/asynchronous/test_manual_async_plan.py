"""Asynchronous exchanges with a plan that is written by hand: start, apply, quiesce, and counters."""

from __future__ import annotations

import itertools
import json
import time
from pathlib import Path
from typing import Any

import pytest
from cases import pairs
from manual_async_plan import plan
from pool import Pool
from waiting import repeat_until_all

PAIRS = ["random_pairs", []]
READY = ["ready_pairs", [["complete", []]]]
RING = ["ring", []]


def model(rank: int) -> Any:
    import torch

    return torch.nn.ParameterList([torch.zeros(30), torch.zeros(5, 3)])


def step(weights: Any, optimizer: Any, rank: int) -> None:
    """The gradient is -(rank + 1) in each element, so the sum of the weights tells the number of steps."""
    import torch

    for p in weights:
        p.grad = None
    loss = sum(-(rank + 1) * p.sum() for p in weights)
    loss.backward()
    optimizer.step()
    assert all(torch.isfinite(p).all() for p in weights)


def train(rank: int, workers: int, kind: str, topology: Any, steps: list[int], pause: list[float], path: str) -> Any:
    import torch

    weights = model(rank)
    optimizer = torch.optim.SGD(weights.parameters(), 1.0)
    relaxed = plan(kind, topology).attach(weights, optimizer)
    with relaxed.record(path):
        for _ in range(steps[rank]):
            step(weights, optimizer, rank)
            time.sleep(pause[rank])
        repeat_until_all(lambda: step(weights, optimizer, -1), lambda: relaxed.stats()["applied"])  # a gradient of 0
        with relaxed.consensus():
            mean = [p.detach().clone() for p in weights]
        relaxed.detach()
    return mean, [p.detach().clone() for p in weights], relaxed.stats()


@pytest.mark.parametrize(
    ("workers", "kind", "topology"), pairs([1, 2, 3, 4], [("mix", PAIRS), ("mix", READY), ("mix", RING)])
)
def test_the_sum_of_the_weights_is_preserved(
    pool: Pool, tmp_path: Path, kind: str, topology: Any, workers: int
) -> None:
    """After any number of steps and exchanges, consensus is the mean of what the workers added."""
    import torch

    steps = [40 + 17 * rank for rank in range(workers)]
    pause = [0.002 + 0.004 * (rank % 2) for rank in range(workers)]
    found = pool.run(train, workers, kind, topology, steps, pause, str(tmp_path))
    added = sum(steps[rank] * (rank + 1.0) for rank in range(workers))
    for mean, _, _ in found:
        for tensor in mean:
            torch.testing.assert_close(tensor, torch.full_like(tensor, added / workers))
    total = sum(weights[0][0].item() for _, weights, _ in found)
    assert total == pytest.approx(added)
    started = [stats["started"] for _, _, stats in found]
    applied = [stats["applied"] for _, _, stats in found]
    assert all(0 <= a - b <= 1 for a, b in zip(started, applied, strict=True))
    assert min(applied) >= 1
    assert all(stats["dropped"] == 0 for _, _, stats in found)


def test_the_record_has_each_start_and_its_end(pool: Pool, tmp_path: Path) -> None:
    pool.run(train, 3, "mix", READY, [20, 20, 20], [0.003, 0.0, 0.006], str(tmp_path))
    peer_of = {}
    for rank in range(3):
        text = (tmp_path / f"rank{rank}.jsonl").read_text()
        group, *lines = [json.loads(line) for line in text.splitlines()]
        assert group["parameters"] == [0, 1]
        events = [line["event"] for line in lines]
        assert set(events) <= {"start", "apply", "flush"}
        # starts and ends alternate
        assert all((a == "start") != (b == "start") for a, b in itertools.pairwise(events))
        rounds = [line["round"] for line in lines if line["event"] == "start"]
        assert rounds == list(range(len(rounds)))
        for line in lines:
            if line["event"] != "start":
                peer_of[rank, line["round"]] = tuple(line["peers"][0])
    assert peer_of
    assert all(peer_of[peer] == key for key, peer in peer_of.items())  # both sides of each pair have applied
