"""No error of a plan that the run has chosen ends the run, and no failed switch does."""

from __future__ import annotations

import itertools
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from chosen_plans import Run
from pool import Pool
from simulated_link import BOTH_PLANS, TORCH, Link, simulated_link
from waiting import until

import relaxc
from relaxc.adapters import composable

SLOW = pytest.mark.slow
SLOW_LINK = 1.0


class WrappedRun(Run):
    """Trains without a spec, and averages its loss in each step."""

    def __init__(self, link: Link, hosts: str, shards: int = 1, is_compiled: bool = False) -> None:
        super().__init__(hosts, shards)
        self.link, self.plans = link, [TORCH]
        self.called: Any = self.model
        if shards > 1:
            composable._outermost[self.model] = composable._prepare_sharded  # as `relaxc run` does
            self.called = partial(composable._call_method, self.model, self.model)
        else:
            self.wrapper = relaxc.DistributedDataParallel(self.model)
            self.called = torch.compile(self.wrapper, backend="aot_eager") if is_compiled else self.wrapper

    def step(self, failing: str = "") -> str:
        """Make a step, and return its plan. The function `failing` of relaxc/training/ fails on the last rank."""
        fails = failing and self.is_last
        with patch(f"relaxc.training.{failing}", side_effect=MemoryError("no room")) if fails else nullcontext():
            self.train(1, self.called)
        dist.all_reduce(torch.ones(1))
        self.plans.append(self.link.plan)
        return self.link.plan

    def check_end(self, *plans: str) -> None:
        for _ in range(3):
            self.step()
        assert [plan for plan, _ in itertools.groupby(self.plans)] == list(plans), self.link.lines
        self.check_equal()
        assert self.shards > 1 or self.wrapper.relaxed.iterations == self.steps


def with_failing_plan(rank: int, workers: int, hosts: str, name: str, function: str, options: dict) -> list[str]:
    with simulated_link(hosts, SLOW_LINK, plans=[name]) as link:
        run = WrappedRun(link, hosts, **options)
        until(lambda: run.step() == name)
        run.step()
        until(lambda: run.step(function) == TORCH)
        run.check_end(TORCH, name, TORCH)
    return link.lines


AFTER_BACKWARD = "runner.passes.Passes.backward_done"
BEFORE_UPDATE = "runner.loop_checks.LoopChecks.before_update"
BEFORE_FORWARD = "runner.loop_checks.check_forward"


@pytest.mark.parametrize(
    ("hosts", "name", "function", "options"),
    [
        ("ab", "four_bits", AFTER_BACKWARD, {}),
        pytest.param("ab", "three_bits", BEFORE_UPDATE, {"is_compiled": True}, marks=SLOW),
        pytest.param("aabb", "three_bits", BEFORE_UPDATE, {}, marks=SLOW),
        pytest.param("aabb", "four_bits", BEFORE_UPDATE, {"shards": 2}, marks=SLOW),
        pytest.param("aabb", "three_bits", BEFORE_FORWARD, {"shards": 2}, marks=SLOW),
    ],
)
def test_the_run_goes_back_after_an_error_and_says_why(
    pool: Pool, hosts: str, name: str, function: str, options: dict
) -> None:
    lines = pool.run(with_failing_plan, len(hosts), hosts, name, function, options)[0]
    (line,) = (line for line in lines if "is ruled out" in line)
    assert line.startswith(name) and line.endswith(f"failed on rank {len(hosts) - 1}: MemoryError: no room")


def with_failing_attach(rank: int, workers: int, function: str, shards: int) -> None:
    hosts = "a" * shards + "b" * shards
    with simulated_link(hosts, SLOW_LINK) as link:
        run = WrappedRun(link, hosts, shards)
        for _ in range(12):
            run.step(function)
        run.check_end(TORCH)
    assert rank or any(line.startswith("four_bits is ruled out") for line in link.lines), link.lines
    if shards == 1:
        plain = Run(hosts)
        plain.train(run.steps, torch.nn.parallel.DistributedDataParallel(plain.model))
        loops.same(run.values(), plain.values())


@pytest.mark.parametrize(
    ("function", "shards"),
    [
        ("comm.process_groups.connect", 1),
        pytest.param("runner.plan_runner.PlanRunner.start", 1, marks=SLOW),
        pytest.param("setup.steps.make_reducer", 2, marks=SLOW),
    ],
)
def test_after_a_failed_attach_torch_goes_on(pool: Pool, function: str, shards: int) -> None:
    pool.run(with_failing_attach, 2 * shards, function, shards)


def with_broken_switch(rank: int, workers: int) -> None:
    attach = relaxc.Plan.attach

    def fail_for_three_bits(plan: relaxc.Plan, *args: Any, **kwargs: Any) -> Any:
        fails = rank and plan.manifest.spec.startswith("three_bits")
        with patch("relaxc.training.setup.steps.make_reducer", side_effect=MemoryError) if fails else nullcontext():
            return attach(plan, *args, **kwargs)

    with simulated_link("ab", 0.03, plans=BOTH_PLANS) as link, patch.object(relaxc.Plan, "attach", fail_for_three_bits):
        run = WrappedRun(link, "ab")
        for _ in range(30):
            run.step()
        link.wait = 10 * SLOW_LINK
        for _ in range(60):
            run.step()
        run.check_end(TORCH, "four_bits")
        assert run.wrapper.is_attached
    line = "three_bits is ruled out, and the run goes on with four_bits"
    assert rank or any(line in each and "MemoryError" in each for each in link.lines), link.lines


@SLOW
def test_after_a_broken_switch_the_run_is_on_its_old_plan(pool: Pool) -> None:
    pool.run(with_broken_switch, 2)


def with_new_optimizer(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        run = WrappedRun(link, "ab")
        until(lambda: run.step() == "four_bits")
        run.optimizer = loops.sgd(run.model)
        until(lambda: run.step(AFTER_BACKWARD) == TORCH)
        run.check_end(TORCH, "four_bits", TORCH)


@SLOW
def test_a_new_optimizer_becomes_equal_too(pool: Pool) -> None:
    pool.run(with_new_optimizer, 2)


def with_compiled_autograd(rank: int, workers: int, shards: int) -> None:
    from torch._dynamo import compiled_autograd

    with simulated_link("aabb" if shards > 1 else "ab", SLOW_LINK) as link:
        run = WrappedRun(link, "aabb" if shards > 1 else "ab", shards)
        if shards == 1:  # So RX0610 ends no run that DDP would have trained.
            with (
                compiled_autograd._enable(lambda graph: graph),
                pytest.raises(RuntimeError, match=r"C\+\+ DDP Reducer"),
            ):
                run.step()
            return
        until(lambda: run.step() == "four_bits")
        with compiled_autograd._enable(lambda graph: graph):
            for _ in range(4):
                run.step()
        run.step()
        run.check_equal()


@SLOW
@pytest.mark.parametrize("shards", [1, 2])
def test_compiled_autograd_ends_a_run_only_if_it_does_so_with_torch(pool: Pool, shards: int) -> None:
    pool.run(with_compiled_autograd, 2 * shards, shards)
