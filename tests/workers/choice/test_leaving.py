"""A run can leave its plan, and no failure of an attach ends the run."""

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
from pool import Pool
from relaxc.choice.leaving import leave_plan
from waiting import until

from relaxc.errors import RelaxError

SLOW = pytest.mark.slow


def failing(run: Run, function: str) -> AbstractContextManager[Any]:
    """Let a function of relaxc/training/ fail on the last rank."""
    return patch(f"relaxc.training.{function}", side_effect=MemoryError("no room")) if run.is_last else nullcontext()


def leave(rank: int, workers: int, hosts: str, spec: str, shards: int) -> None:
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
        ("ab", "three_bits", 1),
        pytest.param("aabb", "four_bits", 1, marks=SLOW),
        pytest.param("aabb", "four_bits", 2, marks=SLOW),
    ],
)
def test_leaving_a_plan_changes_nothing(pool: Pool, hosts: str, spec: str, shards: int) -> None:
    pool.run(leave, len(hosts), hosts, spec, shards)


def leave_with_error(rank: int, workers: int) -> None:
    run = Run("ab")
    worker = run.attach("four_bits")
    run.train(3)
    with failing(run, "runner.plan_runner.PlanRunner.drain"):
        leave_plan(worker, None)
    run.go_on_with_torch()


def test_an_error_while_leaving_still_leaves_equal_workers(pool: Pool) -> None:
    pool.run(leave_with_error, 2)


ATTACH_STEPS = [
    "plan.load_runtime", "setup.steps.find_interface", "comm.process_groups._meet", "comm.process_groups.connect",
    "comm.process_groups.measure_latency", "plan.check_model", "plan.prepare", "setup.consistency.transport_vote",
    "comm.collectives.bytes_of", "setup.steps.gloo_channels", "setup.steps.make_programs",
    "worker.hooks._register_step_hooks", "runner.plan_runner.PlanRunner.start",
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
        ("ab", "four_bits", ATTACH_STEPS[-3:], 1),
        pytest.param("aabb", "four_bits", [*ATTACH_STEPS, "setup.hosts.make_groups"], 1, marks=SLOW),
        pytest.param("aabb", "four_bits", ATTACH_STEPS, 2, marks=SLOW),
    ],
)
def test_an_attach_that_fails_on_one_worker_fails_on_all(
    pool: Pool, hosts: str, spec: str, functions: list[str], shards: int
) -> None:
    pool.run(failed_attach, len(hosts), hosts, spec, functions, shards)
