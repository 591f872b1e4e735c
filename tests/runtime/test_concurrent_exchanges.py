"""The exchanges of an iteration run at the same time, so they wait for the link's latency together."""

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import loops
import pytest
import torch
import torch.distributed as dist
from fixed_gradients import THREE_EXCHANGES, backward, model_of
from pool import Pool
from pretended_hosts import on_host
from waiting import drain, until

from relaxc.build import native

SHAPES = {"a": (30, 20), "b": (30, 20), "vector": (50,)}
TWO_SUMS = """
algorithm a { state speed = 0  step  speed += grad
  let average = mean(weight)  let usual = mean(speed)
  weight = average  speed = usual }
relax with a
"""
PAUSE = 0.1
"""The seconds that a test waits to detect an exchange that begins too early. Correct code passes with any value."""


def train(rank: int, hosts: str, spec: str, optimizers: list[list[str]], is_held: bool) -> tuple[int, list[bytes]]:
    """Return the exchanges of the last step, and the weights.

    If `is_held`, the last host begins that step only when rank 0 has sent as much as it can without an answer.
    """
    model = model_of(SHAPES)
    rules = [torch.optim.SGD([model[name] for name in names], lr=0.1) for names in optimizers]
    with on_host(hosts, rank):
        relaxed = loops.plan(spec).attach(model, rules)
    connection = relaxed._worker.connection

    def counted() -> tuple[float, float]:
        counters = connection.programs.engine.counters()
        return counters["exchanges"], counters["bytes_sent"]

    def release_after(exchanges: float, size: float) -> None:
        # Two workers send all bytes in their first messages. Leaders of hosts send a part of them later.
        until(lambda: rank > 0 or (counted()[0] == exchanges and (len(hosts) > 2 or counted()[1] == size)))
        dist.barrier()

    counts = []
    for iteration in range(3):
        backward(model, rank, iteration)
        counts.append(counted())
        with ThreadPoolExecutor() as threads:
            if is_held and iteration == 2:
                released = threads.submit(release_after, *(2 * b - a for a, b in zip(*counts[1:], strict=True)))
                if hosts[rank] == hosts[-1]:
                    released.result()
            for rule in rules:
                rule.step()
                rule.zero_grad()
        drain(connection)
    exchanges = int(counted()[0] - counts[-1][0])
    relaxed.detach()
    return exchanges, [p.detach().numpy().tobytes() for p in model.values()]


def held_and_free(rank: int, _workers: int, *settings: Any) -> int:
    held, free = (train(rank, *settings, is_held=is_held) for is_held in (True, False))
    assert held == free
    return held[0]


@pytest.mark.parametrize(
    ("hosts", "spec", "optimizers", "exchanges"),
    [
        pytest.param("ab", THREE_EXCHANGES, [list(SHAPES)], 3, id="statements"),
        pytest.param("ab", THREE_EXCHANGES, [["a"], ["b", "vector"]], 5, id="optimizers", marks=pytest.mark.slow),
        pytest.param("ab", TWO_SUMS, [list(SHAPES)], 2, id="all-reduces", marks=pytest.mark.slow),
        pytest.param("aabb", TWO_SUMS, [list(SHAPES)], 2, id="sums of hosts", marks=pytest.mark.slow),
    ],
)
def test_all_exchanges_of_a_step_send_before_the_first_answer(
    pool: Pool, hosts: str, spec: str, optimizers: list[list[str]], exchanges: int
) -> None:
    assert pool.run(held_and_free, len(hosts), hosts, spec, optimizers) == [exchanges] * len(hosts)


def concurrent_engine(rank: int, workers: int) -> native.Engine:
    return native.Engine(native.Channel(dist.new_group()), rank, workers, 0, None, Mock(), concurrent=True)


def sums_in_order(rank: int, workers: int) -> list[float]:
    """On rank 0, the second all-reduce is ready before the first."""
    engine, values = concurrent_engine(rank, workers), [torch.tensor([1.0]), torch.tensor([10.0])]
    first, second = (engine.make_exchange([native.Piece(0, sum=each)]) for each in values)
    engine.start(first, 0, deferred=rank == 0)
    engine.start(second, 0)
    if rank == 0:
        time.sleep(PAUSE)
        engine.mark_ready(first, 0)
    engine.drain()
    dist.barrier()
    engine.stop()
    return [each.item() for each in values]


def test_all_reduces_begin_in_the_order_of_their_starts(pool: Pool) -> None:
    assert pool.run(sums_in_order, 2) == [[2, 20]] * 2


def unanswered(rank: int, workers: int) -> None:
    """Rank 0 waits for messages that no worker sends."""
    engine = concurrent_engine(rank, workers)
    if rank == 0:
        for tag, iteration in enumerate([0, 0, 0, 1]):
            receive = native.Action("receive", buffer=0, peer=1, tag=tag)
            piece = native.Piece(0, [torch.zeros(1, dtype=torch.uint8)], [[receive]])
            engine.start(engine.make_exchange([piece]), iteration)
        until(lambda: engine.counters()["exchanges"] >= 3)
        time.sleep(PAUSE)
        assert engine.counters()["exchanges"] == 3
        engine.stop()
    dist.barrier()
    engine.stop()


def test_the_next_iteration_waits_and_stop_ends_all_threads(pool: Pool) -> None:
    pool.run(unanswered, 2)


def read_during_an_exchange(rank: int, workers: int) -> None:
    engine = concurrent_engine(rank, workers)
    if rank == 0:
        receive = native.Action("receive", buffer=0, peer=1, tag=0)
        phases = [[], [receive]]  # The time counts from the end of the first phase.
        engine.start(engine.make_exchange([native.Piece(0, [torch.zeros(1, dtype=torch.uint8)], phases)]), 0)
        until(lambda: engine.counters()["exchange_seconds"] > 0)
        engine.stop()
    dist.barrier()
    engine.stop()


def test_the_time_of_an_exchange_counts_before_its_end(pool: Pool) -> None:
    """Otherwise some steps seem to have no exchange, and the autotuner concludes that the link has recovered."""
    pool.run(read_during_an_exchange, 2)
