"""In `relaxed.paced()` a worker skips iterations, while all workers stay in the same iteration."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import numpy as np
import pytest
import sharded
import torch
import torch.distributed as dist
from cases import one_in
from pool import Pool
from verified_programs import to_program
from waiting import until

from relaxc import pipeline
from relaxc.compiler.codegen.plan import SEED
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.errors import ExchangeError
from relaxc.protocol.parameters import Parameter
from relaxc.reference.interpreter import Interpreter
from relaxc.training.worker import paced_loop
from relaxc.training.worker.pace import Pace, StepTimes
from relaxc.training.worker.paced_loop import check_plan

UPDATES = "relax updates { every = 3, compress = 8bit, rate = 0.7, momentum = 0.5 }"
SLOWMO = "relax with slowmo { period = 3 }"
"""Its program reads the learning rate."""
STREAMING = "relax with streaming_diloco { period = 4, late = 2, momentum = 0.6 }"
OTHERS = ["relax with local_sgd { period = 3 }", "relax with noloco { period = 2 }", "relax with easgd { period = 2 }"]
SKIPPED = ({7}, {1, 2, 3, 4, 5, 7, 8, 11})
"""By rank. Rank 1 skips a whole round and the last iteration, and both skip iteration 7."""
ITERATIONS = 12


@contextmanager
def skipping(relaxed: Any, skipped: Callable[[int], bool]) -> Iterator[None]:
    """Replace the decisions that depend on time."""
    with patch.object(Pace, "should_compute", lambda _pace: not skipped(relaxed.iterations)):
        yield


def rate(t: int) -> float:
    return 0.5**t


def gradient(rank: int, t: int, number: int, elements: int) -> Any:
    return np.random.default_rng([rank, t, number]).standard_normal(elements).astype(np.float32)


def train(rank: int, _workers: int, spec: str) -> tuple[list[int], list[Any]]:
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    relaxed, computed = loops.plan(spec).attach(model, optimizer), []
    with skipping(relaxed, SKIPPED[rank].__contains__):
        for t in relaxed.paced(ITERATIONS, scheduler):
            optimizer.zero_grad(set_to_none=False)  # so a skipped iteration finds old gradients
            parts = [
                p.flatten() @ torch.from_numpy(gradient(rank, t, n, p.numel()))
                for n, p in enumerate(model.parameters())
            ]
            torch.stack(parts).sum().backward()
            optimizer.step()
            scheduler.step()
            computed.append(t)
    assert relaxed.iterations == scheduler.last_epoch == ITERATIONS
    assert relaxed.metrics()["skipped_share"] == len(SKIPPED[rank]) / ITERATIONS
    own = loops.own_weights(model)
    relaxed.detach()
    return computed, [weight.flatten().numpy() for weight in own]


@pytest.mark.parametrize("spec", [UPDATES, SLOWMO, STREAMING, *one_in(3, OTHERS)])
def test_workers_that_skip_have_the_bits_of_the_interpreter(pool: Pool, spec: str) -> None:
    named = list(loops.mlp().named_parameters())
    parameters = [Parameter(n, name, tuple(p.shape), "f32") for n, (name, p) in enumerate(named)]
    sgd = SimpleNamespace(
        step=lambda _worker, _parameter, weight, grad: weight - np.float32(rate(interpreter.iteration)) * grad,
        number=lambda *_: rate(interpreter.iteration),
    )
    program = to_program(pipeline.to_spec(Source("spec", spec), {}))
    interpreter = Interpreter(program, parameters, 2, SEED, [p.detach().numpy() for _, p in named], sgd)
    for t in range(ITERATIONS):
        interpreter.iterate(
            [[None if t in SKIPPED[w] else gradient(w, t, p.number, p.elements) for p in parameters] for w in (0, 1)]
        )
    for rank, (computed, weights) in enumerate(pool.run(train, 2, spec)):
        assert computed == sorted(set(range(ITERATIONS)) - SKIPPED[rank])
        for found, wanted in zip(weights, interpreter.weights[rank], strict=True):
            np.testing.assert_array_equal(found, wanted)


def train_by_the_clock(rank: int, _workers: int, spec: str) -> int:
    """A step of rank 1 takes four times as long, on a clock that only the loop advances."""
    model, now = loops.mlp(), [0.0]
    optimizer = torch.optim.Adam(model.parameters())
    relaxed = loops.plan(spec).attach(model, optimizer)
    shared: list[StepTimes] = []
    with (
        patch.object(paced_loop, "time", SimpleNamespace(perf_counter=lambda: now[0])),
        patch.object(paced_loop, "StepTimes", lambda groups: shared.append(StepTimes(groups)) or shared[-1]),
    ):
        for t in relaxed.paced(72):
            loops.step(model, optimizer, rank, t)
            now[0] += 4000 if rank else 1000
            if shared[-1].own is not None:
                until(lambda: shared[-1].fastest)  # a thread reads the other worker's time
    skipped = int(relaxed.stats()["skipped"])
    assert {int(state["step"]) for state in optimizer.state.values()} == {72 - skipped}
    relaxed.detach()
    return skipped


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["relax updates { every = 12 }", *one_in(2, ["swarm"])])
def test_only_the_slow_worker_skips(pool: Pool, spec: str) -> None:
    fast, slow = pool.run(train_by_the_clock, 2, spec)
    assert fast == 0 and 0 < slow <= 54


def evaluate(rank: int, _workers: int) -> list[tuple[int, float]]:
    """Rank 1 wants to skip all iterations. The loop has a GradScaler, whose overflows other loops send in a round."""
    model, scaler, seen = loops.mlp(), torch.amp.GradScaler("cpu"), []
    optimizer = loops.sgd(model)
    relaxed = loops.plan(UPDATES).attach(model, optimizer, scaler=scaler)
    with skipping(relaxed, lambda _t: rank == 1):
        for t in relaxed.paced(ITERATIONS):
            optimizer.zero_grad()
            scaler.scale(loops.loss(model, loops.batch(rank, t)) * (torch.inf if t == 2 else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            if relaxed.every(5):
                with relaxed.consensus(), torch.no_grad():
                    seen.append((t, float(loops.loss(model, loops.batch(0, 0)))))
                dist.barrier()
    assert relaxed.stats()["skipped"] == 9 * rank
    relaxed.detach()
    return seen


def test_no_worker_skips_the_iteration_of_an_evaluation(pool: Pool) -> None:
    first, second = pool.run(evaluate, 2)
    assert first == second and [t for t, _ in first] == [4, 9]


def save_and_resume(rank: int, _workers: int, folder: Path) -> None:
    results = []
    for _ in range(2):  # the second run resumes after iteration 7
        model = loops.mlp()
        optimizer = loops.sgd(model)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=ITERATIONS)
        relaxed = loops.plan(STREAMING).attach(model, optimizer)
        loops.load(folder / f"{rank}.pt", model, optimizer, scheduler)
        assert relaxed.iterations == 7 * len(results)
        with skipping(relaxed, lambda t: rank == 1 and t != 7):
            for t in relaxed.paced(ITERATIONS, scheduler):
                loops.step(model, optimizer, rank, t)
                scheduler.step()
                if relaxed.every(7):
                    loops.save(folder / f"{rank}.pt", model, optimizer, scheduler)
        relaxed.detach()
        results.append(loops.weights(model))
    loops.same(*results)


def test_a_paced_run_resumes_from_a_checkpoint(pool: Pool, tmp_path: Path) -> None:
    pool.run(save_and_resume, 2, tmp_path)


def train_sharded(rank: int, _workers: int) -> tuple[list[int], list[float]]:
    """The ranks of the second replica want to skip different iterations."""
    mesh, computed = sharded.make_mesh(), []
    model, optimizer = sharded.make(sharded.Setting(), mesh["shard"])
    relaxed = loops.plan(UPDATES).attach(model, optimizer, group=mesh["replicate"])
    with skipping(relaxed, {2: {1, 2}, 3: {2, 4}}.get(rank, set()).__contains__):
        for t in relaxed.paced(6):
            sharded.ordinary_step(model, optimizer, t, relaxed)
            computed.append(t)
    relaxed.detach()
    return computed, torch.cat([w.flatten() for w in sharded.full_weights(model)]).tolist()


def test_the_ranks_of_a_sharded_replica_skip_together(pool: Pool) -> None:
    computed, weights = zip(*pool.run(train_sharded, 4), strict=True)
    assert computed == ([0, 1, 2, 3, 4, 5],) * 2 + ([0, 3, 5],) * 2
    assert weights[0] == weights[2]


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ("relax gradients", "exchanges gradients in each iteration"),
        ("relax gradients { compress = 4bit, delay = 1 }", "exchanges gradients in each iteration"),
        ("relax gradients for ndim < 2\nrelax updates", "`relax gradients for ndim < 2` can't be paced"),
        ("relax with des_loc", "uses `grad`"),
        ("relax with post_local_sgd", "uses `grad`"),
        ("relax with dpsgd", "exchanges in each iteration"),
    ],
)
def test_a_plan_that_can_not_be_paced_is_refused_with_the_reason(spec: str, reason: str) -> None:
    with pytest.raises(ExchangeError, match=f"RX0750.*{reason}"):
        check_plan(pipeline.manifest_of(Source("spec", spec), {}, "spec"))


def refusal(rank: int, spec: str, body: Callable[[Any], Any], schedulers: str = "none", code: str = "RX0751") -> str:
    """Return the error of a loop that calls `body` after each step. A scheduler is `passed` or `kept` back."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    scheduler = None if schedulers == "none" else torch.optim.lr_scheduler.LinearLR(optimizer)
    relaxed = loops.plan(spec).attach(model, optimizer)

    def loop() -> None:
        for t in relaxed.paced(2, *([scheduler] if schedulers == "passed" else [])):
            loops.step(model, optimizer, rank, t)
            body(SimpleNamespace(t=t, relaxed=relaxed, optimizer=optimizer, scheduler=scheduler))

    message = loops.refused(code, loop)
    relaxed.detach()
    return message


def make_mistakes(rank: int, _workers: int) -> None:
    rates = itertools.count(1)
    assert "can't be paced" in refusal(rank, loops.EXACT, print, code="RX0750")
    assert "consensus() in an iteration" in refusal(rank, UPDATES, lambda v: v.relaxed.consensus().__enter__())
    assert "call of torch.distributed" in refusal(rank, UPDATES, lambda _: dist.barrier())
    assert "made 2 steps" in refusal(rank, UPDATES, lambda v: (v.optimizer.zero_grad(), v.optimizer.step()))
    assert "first iteration lacks it" in refusal(rank, UPDATES, lambda v: v.t and v.relaxed.every(5))
    assert "settings change" in refusal(rank, UPDATES, lambda v: v.scheduler.step(), "kept")
    assert "settings change" in refusal(rank, SLOWMO, lambda v: v.optimizer.param_groups[0].update(lr=next(rates)))
    assert "scheduler 0 times" in refusal(rank, UPDATES, lambda _: None, "passed")


def test_a_body_that_can_not_be_skipped_is_refused(pool: Pool) -> None:
    pool.run(make_mistakes, 2)
