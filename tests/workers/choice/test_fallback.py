"""With a `Fallback`, no error of a plan reaches the script, and all workers leave the plan before the same step."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from chosen_plans import Run
from log_lines import warned
from pool import Pool
from relaxc.choice.fallback import Fallback
from relaxc.choice.leaving import leave_plan
from relaxc.training.worker.guard import cause_of_failure
from torch.utils.checkpoint import checkpoint
from waiting import until

from relaxc.errors import WorkerLost
from relaxc.training.model.parameters import worker_of

SLOW = pytest.mark.slow
FAILS_AT = 3


def train_until_reason(run: Run, spec: str, step: Callable[[], object]) -> str:
    """Call `step` until the fallback has a reason, go back to torch, and return the reason."""
    worker = run.attach(spec)
    fallback = Fallback(worker)

    def step_or_reason() -> str | None:
        if (reason := fallback.reason()) is None:
            step()
            dist.all_reduce(torch.ones(1))  # as a script that averages its loss
        return reason

    reason = until(step_or_reason)
    assert len(set(map(tuple, loops.everywhere([run.steps, reason], len(run.hosts))))) == 1  # type: ignore[list-item]
    with warned() as lines:
        leave_plan(worker, run.group)
        fallback.remove()
    assert not lines
    run.go_on_with_torch()
    return reason


def with_error(rank: int, workers: int, hosts: str, spec: str, function: str, shards: int) -> str:
    run = Run(hosts, shards)

    def step() -> None:
        fails = run.is_last and run.steps >= FAILS_AT
        before = run.values()[0]
        with patch(f"relaxc.training.{function}", side_effect=MemoryError("no room")) if fails else nullcontext():
            run.train(1)
        assert run.steps == 1 or not fails or not torch.equal(run.values()[0], before)

    return train_until_reason(run, spec, step)


BEFORE_FORWARD = "runner.loop_checks.check_forward"
AFTER_BACKWARD = "runner.passes.Passes.backward_done"
BEFORE_UPDATE = "runner.loop_checks.LoopChecks.before_update"
AFTER_UPDATE = "runner.loop_checks.LoopChecks.after_update"


@pytest.mark.parametrize(
    ("hosts", "spec", "function", "shards"),
    [
        ("ab", "four_bits", BEFORE_FORWARD, 1),
        ("ab", "three_bits", AFTER_UPDATE, 1),
        pytest.param("abc", "four_bits", AFTER_BACKWARD, 1, marks=SLOW),
        pytest.param("abc", "three_bits", BEFORE_UPDATE, 1, marks=SLOW),
        pytest.param("aabb", "four_bits", BEFORE_FORWARD, 1, marks=SLOW),
        pytest.param("aabb", "three_bits", AFTER_UPDATE, 1, marks=SLOW),
        pytest.param("aabb", "four_bits", AFTER_BACKWARD, 2, marks=SLOW),
        pytest.param("aabb", "three_bits", BEFORE_FORWARD, 2, marks=SLOW),
        pytest.param("aabb", "three_bits", AFTER_UPDATE, 2, marks=SLOW),
    ],
)
def test_an_error_on_one_worker_takes_all_back(pool: Pool, hosts: str, spec: str, function: str, shards: int) -> None:
    reason = pool.run(with_error, len(hosts), hosts, spec, function, shards)[0]
    assert reason == f"the plan has failed on rank {len(hosts) - 1}: MemoryError: no room"


def changes_weights_alone(run: Run) -> None:
    run.train(1)
    if run.is_last:
        next(run.model.parameters()).data.add_(0.01)


def uses_module_twice(run: Run) -> None:
    """Only the last rank gives a parameter two gradients in one backward pass."""
    run.optimizer.zero_grad()
    x = loops.batch(run.rank, run.steps)[0].requires_grad_()
    sum(checkpoint(run.model, x, use_reentrant=True).sum() for _ in range(1 + run.is_last)).backward()
    assert all(p.grad.any() for p in run.model.parameters())
    run.optimizer.step()
    run.steps += 1


def sets_gradients(run: Run) -> None:
    parameters = list(run.model.parameters())
    gradients = torch.autograd.grad(loops.loss(run.model, loops.batch(run.rank, run.steps)), parameters)
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    run.optimizer.step()
    run.steps += 1


def loses_connections(run: Run) -> None:
    """Only the plan's connections break. All workers are alive."""
    if run.is_last and run.steps == FAILS_AT:
        worker_of(run.model).connection.groups.abort()
    run.train(1)


def with_habit(rank: int, workers: int, hosts: str, spec: str, habit: str) -> str:
    run = Run(hosts, check_every=2)
    return train_until_reason(run, spec, lambda: globals()[habit](run))


@pytest.mark.parametrize(
    ("hosts", "spec", "habit", "code"),
    [
        ("ab", "four_bits", "uses_module_twice", "RX0611"),
        pytest.param("ab", "four_bits", "changes_weights_alone", "RX0605", marks=SLOW),
        pytest.param("aabb", "three_bits", "changes_weights_alone", "RX0605", marks=SLOW),
        pytest.param("ab", "three_bits", "sets_gradients", "RX0613", marks=SLOW),
        pytest.param("abc", "four_bits", "loses_connections", "RX0603", marks=SLOW),
    ],
)
def test_a_script_that_ddp_trains_is_not_ended(pool: Pool, hosts: str, spec: str, habit: str, code: str) -> None:
    assert code in pool.run(with_habit, len(hosts), hosts, spec, habit)[0]


def with_closure(rank: int, workers: int, spec: str, function: str) -> None:
    run, calls = Run("ab"), []

    def closure() -> Any:
        calls.append(run.steps)
        if len(calls) == 2:
            raise ZeroDivisionError
        run.optimizer.zero_grad()
        loops.backward(run.model, rank, run.steps)
        return run.steps

    def step() -> None:
        if len(calls) == 1:
            with pytest.raises(ZeroDivisionError):
                run.optimizer.step(closure)
        fails = run.is_last and run.steps >= FAILS_AT
        with patch(f"relaxc.training.{function}", side_effect=MemoryError) if fails else nullcontext():
            assert run.optimizer.step(closure) == run.steps
        run.steps += 1
        assert len(calls) == run.steps + (run.steps > 1)

    assert "MemoryError" in train_until_reason(run, spec, step)


@pytest.mark.parametrize(
    ("spec", "function"),
    [
        pytest.param("three_bits", "runner.passes.Passes.pre_step", marks=SLOW),
        pytest.param("three_bits", BEFORE_UPDATE, marks=SLOW),
        ("four_bits", AFTER_BACKWARD),
        pytest.param("four_bits", "runner.passes.Passes.hide", marks=SLOW),
    ],
)
def test_a_closure_runs_once_and_its_own_error_reaches_the_script(pool: Pool, spec: str, function: str) -> None:
    pool.run(with_closure, 2, spec, function)


def with_lost_worker(rank: int, workers: int) -> None:
    run = Run("ab")
    fallback = Fallback(run.attach("four_bits"))
    run.train(2)
    dist.barrier()
    if run.is_last:
        os._exit(1)
    with pytest.raises(WorkerLost, match="missing: rank 1"):
        run.train(2)
    fallback.remove()


@SLOW
def test_a_lost_worker_still_ends_the_run(pool: Pool) -> None:
    pool.run(with_lost_worker, 2, failing=1)


def ending_early(rank: int, workers: int) -> None:
    run = Run("ab")
    worker = run.attach("four_bits")
    Fallback(worker)
    sets_gradients(run)
    assert cause_of_failure(worker)
    dist.barrier()
    with warned("the script has ended before the run could go back"):
        worker.detach()
        del run, worker
        until(lambda: gc.collect() == 0)


def test_a_script_that_ends_before_the_return_gets_a_warning(pool: Pool) -> None:
    pool.run(ending_early, 2)
