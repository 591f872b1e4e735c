"""A run can leave its plan, and no failure of a switch or of a first attach ends the run."""

from __future__ import annotations

import gc
import threading
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from chosen_plans import Run
from log_lines import warned
from pool import Pool
from relaxc.choice.switching import BrokenSwitchError, leave_plan, switch_plan
from relaxc.training.setup.next_plan import SwitchError
from torch import nn
from waiting import until

from relaxc.choice.suitability import prepare_plan
from relaxc.errors import RelaxError

SLOW = pytest.mark.slow
UPDATES = "relax with late_updates { boost = 1 }"
ROUNDS = "relax with late_rounds { late = 2, period = 4, rate = 1, momentum = 0 }"
SIZE = 32


def failing(run: Run, function: str) -> AbstractContextManager[Any]:
    """Let a function of relaxc/training/ fail on the last rank."""
    return patch(f"relaxc.training.{function}", side_effect=MemoryError("no room")) if run.is_last else nullcontext()


class Sums(Run):
    """Each step subtracts a known gradient from the weight, so that a lost step shows."""

    def __init__(self, hosts: str, shards: int) -> None:
        model = nn.Sequential(nn.Linear(SIZE, SIZE, bias=False))
        nn.init.zeros_(model[0].weight)
        super().__init__(hosts, shards, model)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=1)
        self.wanted = torch.zeros(SIZE, SIZE)

    def train(self, steps: int, model: nn.Module | None = None) -> None:
        for _ in range(steps):
            gradients = torch.randn(len(self.hosts), SIZE, SIZE, generator=torch.Generator().manual_seed(self.steps))
            ((model or self.model)(torch.eye(SIZE)) * gradients[self.rank].T).sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.wanted -= gradients.mean(0)
            self.steps += 1

    def check_no_step_is_lost(self) -> None:
        loops.close(self.values(), [self.wanted.chunk(self.shards)[self.rank % self.shards]], 0.02)  # rounding


def leave_own_weights(rank: int, workers: int, hosts: str, spec: str, shards: int, has_states: bool) -> None:
    run = Run(hosts, shards) if has_states else Sums(hosts, shards)
    worker = run.attach(spec)
    run.train(9)
    with warned() as lines:
        leave_plan(worker, run.group)
        worker.detach()
    assert not lines
    if isinstance(run, Sums):
        run.check_no_step_is_lost()
    run.go_on_with_torch()


@pytest.mark.parametrize(
    ("hosts", "spec", "shards"),
    [
        ("ab", UPDATES, 1),
        pytest.param("abc", ROUNDS, 1, marks=SLOW),
        pytest.param("aabb", UPDATES, 1, marks=SLOW),
        pytest.param("aabb", ROUNDS, 2, marks=SLOW),
    ],
)
def test_leaving_a_plan_with_own_weights_loses_no_step(pool: Pool, hosts: str, spec: str, shards: int) -> None:
    for has_states in (False, True):
        pool.run(leave_own_weights, len(hosts), hosts, spec, shards, has_states)


def leave_equal_gradients(rank: int, workers: int, hosts: str, spec: str, shards: int) -> None:
    run = Run(hosts, shards)
    worker = run.attach(spec)
    run.train(4)
    before = run.values()
    leave_plan(worker, run.group)
    loops.same(run.values(), before)
    run.go_on_with_torch()


@pytest.mark.parametrize(
    ("hosts", "spec", "shards"),
    [
        ("ab", "late_gradients", 1),
        pytest.param("aabb", "four_bits", 1, marks=SLOW),
        pytest.param("aabb", "four_bits", 2, marks=SLOW),
    ],
)
def test_leaving_a_plan_with_equal_gradients_changes_nothing(pool: Pool, hosts: str, spec: str, shards: int) -> None:
    pool.run(leave_equal_gradients, len(hosts), hosts, spec, shards)


def leave_with_error(rank: int, workers: int) -> None:
    run = Run("ab")
    worker = run.attach(UPDATES)
    run.train(3)
    with failing(run, "runner.plan_runner.take_finished"):
        leave_plan(worker, None)
    run.go_on_with_torch()


def test_an_error_while_leaving_still_leaves_equal_workers(pool: Pool) -> None:
    pool.run(leave_with_error, 2)


def broken_switch(rank: int, workers: int, hosts: str, old: str, function: str, shards: int) -> None:
    run = Sums(hosts, shards)
    worker = run.attach(old)
    run.train(5)
    prepared, before = prepare_plan(loops.plan(ROUNDS), worker), run.values()
    with failing(run, function), pytest.raises(BrokenSwitchError, match=f"rank {workers - 1}: MemoryError: no room"):
        switch_plan(worker, prepared)
    leave_plan(worker, run.group)
    if old != UPDATES:
        loops.same(run.values(), before)
    elif not function.endswith(("take_finished", "drain")):
        run.check_no_step_is_lost()
    run.check_equal()
    worker = run.attach(old)
    run.train(3)
    leave_plan(worker, run.group)
    run.go_on_with_torch()


@pytest.mark.parametrize(
    ("hosts", "old", "function", "shards"),
    [
        ("ab", UPDATES, "runner.plan_runner.Writes", 1),
        pytest.param("abc", UPDATES, "runner.plan_runner.take_finished", 1, marks=SLOW),
        pytest.param("ab", UPDATES, "worker.hooks._register_step_hooks", 1, marks=SLOW),
        pytest.param("ab", "late_gradients", "runner.plan_runner.PlanRunner.start", 1, marks=SLOW),
        pytest.param("aabb", "four_bits", "runner.plan_runner.load_state", 1, marks=SLOW),
        pytest.param("aabb", UPDATES, "runner.plan_runner.PlanRunner.drain", 1, marks=SLOW),
        pytest.param("aabb", UPDATES, "runner.plan_runner.PlanRunner.drain", 2, marks=SLOW),
        pytest.param("aabb", UPDATES, "runner.plan_runner.fit_state", 2, marks=SLOW),
    ],
)
def test_after_a_broken_switch_the_old_plan_starts_anew(
    pool: Pool, hosts: str, old: str, function: str, shards: int
) -> None:
    pool.run(broken_switch, len(hosts), hosts, old, function, shards)


def refused_switch(rank: int, workers: int, shards: int) -> None:
    run = Sums("aabb", shards)
    worker = run.attach(UPDATES)
    run.train(3)
    with failing(run, "setup.steps.make_programs"), pytest.raises(SwitchError, match="MemoryError: no room"):
        switch_plan(worker, prepare_plan(loops.plan(ROUNDS), worker))
    run.train(3)
    switch_plan(worker, prepare_plan(loops.plan(ROUNDS), worker))
    run.train(3)
    leave_plan(worker, run.group)
    run.check_no_step_is_lost()


@SLOW
@pytest.mark.parametrize("shards", [1, 2])
def test_after_a_refused_switch_the_old_plan_goes_on(pool: Pool, shards: int) -> None:
    pool.run(refused_switch, 4, shards)


ATTACH_STEPS = [
    "plan.load_runtime", "setup.steps.find_interface", "comm.process_groups._meet", "comm.process_groups.connect",
    "comm.process_groups.measure_latency", "plan.check_model", "plan.prepare", "setup.consistency.transport_vote",
    "comm.collectives.bytes_of", "setup.steps.gloo_channels", "setup.steps.make_programs", "runner.plan_runner.Writes",
    "worker.hooks._register_step_hooks", "execution.plan_programs.PlanPrograms.start",
]  # fmt: skip


def failed_attach(rank: int, workers: int, hosts: str, spec: str, functions: list[str], shards: int) -> None:
    run = Run(hosts, shards)
    run.model.register_buffer("own", torch.tensor([float(rank)]))
    before, hooks = run.values(), len(run.model._forward_pre_hooks)
    older_threads = set(threading.enumerate())  # An earlier test of this process may have left a plan attached.
    for function in functions:
        with failing(run, function), pytest.raises(RelaxError):
            run.attach(spec)
        loops.same(run.values(), before)
        assert run.model.own == rank and len(run.model._forward_pre_hooks) == hooks, function
    gc.collect()
    pollers = ("relaxc detector", "relaxc failure log")
    until(lambda: not any(thread.name in pollers for thread in set(threading.enumerate()) - older_threads))
    run.go_on_with_torch()
    worker = run.attach(spec)
    run.train(2)
    leave_plan(worker, run.group)


@pytest.mark.parametrize(
    ("hosts", "spec", "functions", "shards"),
    [
        ("ab", UPDATES, ATTACH_STEPS[-3:], 1),
        pytest.param("aabb", UPDATES, [*ATTACH_STEPS, "setup.hosts.make_groups"], 1, marks=SLOW),
        pytest.param("aabb", "four_bits", ATTACH_STEPS, 2, marks=SLOW),
    ],
)
def test_an_attach_that_fails_on_one_worker_fails_on_all(
    pool: Pool, hosts: str, spec: str, functions: list[str], shards: int
) -> None:
    pool.run(failed_attach, len(hosts), hosts, spec, functions, shards)
