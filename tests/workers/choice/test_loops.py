"""The choice under the loops of real scripts: several models, ranks that differ, pauses, copies and join()."""

from __future__ import annotations

import copy
import gc
import pickle
from contextlib import ExitStack, suppress
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from choosing import FAST_LINK, SLOW, SLOW_LINK, assert_equal_on_all_ranks, count, in_order, plan_of, plans_of, train
from pool import Pool
from pretended_hosts import on_host
from relaxc.training.worker.guard import give_up
from simulated_link import simulated_link
from torch import nn
from torch.distributed.algorithms.join import Join

import relaxc
from relaxc.choice.given_plan import span_of

STEPS = 20
"""Within these steps a run on a slow link has tried and kept its first plan."""


def wrapped(module: nn.Module | None = None, **options: Any) -> relaxc.DistributedDataParallel:
    return relaxc.DistributedDataParallel(module or loops.mlp(), timeout=60, **options)


def with_two_models(rank: int, workers: int, loop: str, name: str) -> None:
    with simulated_link("ab", SLOW_LINK, plans=[name]) as link:
        first, second = wrapped(), wrapped(nn.Linear(3, 3))
        both, of_first, of_second = None, None, None
        if loop == "shared optimizer":
            both = loops.sgd(nn.ModuleList([first, second]))
        else:
            of_first, of_second = loops.sgd(first), loops.sgd(second)
        for step in range(STEPS + 10):
            inputs, real = loops.batch(rank, step)
            if loop == "gan":  # as in the DCGAN tutorial of PyTorch
                of_second.zero_grad()
                second(real).square().mean().backward()
            output = first(inputs)
            if loop == "gan":
                second(output.detach()).mean().backward()
                of_second.step()
            optimizer = both or of_first
            optimizer.zero_grad()
            second(output).square().mean().backward()
            optimizer.step()
            assert plan_of(first) == plan_of(second)
        assert plan_of(first) == name, link.lines
        assert count("switches to", link) == count("the run keeps", link) == 1, link.lines
        assert link.account().steps == STEPS + 10
    assert_equal_on_all_ranks([*first.parameters(), *second.parameters()])


@pytest.mark.parametrize(
    ("loop", "name"),
    [
        pytest.param("shared optimizer", "four_bits", marks=SLOW),
        ("gan", "four_bits"),
        pytest.param("gan", "three_bits", marks=SLOW),
    ],
)
def test_all_models_of_a_process_choose_together(pool: Pool, loop: str, name: str) -> None:
    pool.run(with_two_models, 2, loop, name)


def with_later_model(rank: int, workers: int, case: str) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        first = wrapped()
        of_first = loops.sgd(first)
        assert train(first, of_first, link, STEPS)[-1] == "four_bits"
        second = wrapped(first.module if case == "same module" else None)
        of_second = of_first if case == "same module" else loops.sgd(second)
        if case == "dropped":
            first = of_first = None
        for step in range(2 * STEPS):
            if case == "joins in":
                loops.step(first, of_first, rank, step)
            loops.step(second, of_second, rank, step)
            assert_equal_on_all_ranks(second.parameters())
        assert plan_of(second) == "four_bits", link.lines
        assert [plan.plan for plan in link.account().plans] == ["torch's DDP", "four_bits"] * 2
        if first is not None:
            train(first, of_first, link, STEPS)
            assert plan_of(first) == ("allreduce" if case == "same module" else "four_bits"), link.lines
            assert count("since several wrappers train the same parameters", link) == (case == "same module")
            assert_equal_on_all_ranks(first.parameters())


@pytest.mark.parametrize("case", ["joins in", "same module", "in turn", "dropped"])
@SLOW
def test_a_model_that_starts_later_gets_a_plan_too(pool: Pool, case: str) -> None:
    pool.run(with_later_model, 2, case)


def with_odd_rank(rank: int, workers: int, case: str, odd_rank: int) -> list[str]:
    with simulated_link("ab", SLOW_LINK) as link:
        model = wrapped(broadcast_buffers=False)
        optimizer = loops.sgd(model)

        def make_step(step: int) -> None:
            optimizer.zero_grad()
            loops.backward(model, rank, step)
            if rank != odd_rank or case != "skips" or step != 2:
                optimizer.step()
            if rank == odd_rank and case.startswith("evaluates"):
                with torch.set_grad_enabled(case == "evaluates with gradients"):
                    model.eval()(loops.batch(rank, step)[0])
                model.train()

        plans = plans_of(make_step, link, STEPS)
    assert in_order(plans) == ["allreduce", "four_bits"], link.lines
    assert count("the ranks have come to differ", link) == (case == "skips" and odd_rank >= 0)
    assert_equal_on_all_ranks(model.parameters())
    return plans


@pytest.mark.parametrize(
    ("case", "odd_rank"),
    [("skips", 1), pytest.param("evaluates", 0, marks=SLOW), pytest.param("evaluates with gradients", 0, marks=SLOW)],
)
def test_a_step_or_an_evaluation_of_only_some_ranks_does_not_shift_the_choice(
    pool: Pool, case: str, odd_rank: int
) -> None:
    (plans, of_rank_1), (usual, _) = pool.run(with_odd_rank, 2, case, odd_rank), pool.run(with_odd_rank, 2, case, -1)
    assert plans == of_rank_1
    assert abs(plans.count("allreduce") - usual.count("allreduce")) <= 2 * (case == "skips")


def with_pause(rank: int, workers: int, first_pause: int) -> None:
    """The optimizer of the second model pauses for a while, as a discriminator or a frozen backbone does."""
    with simulated_link("ab", SLOW_LINK) as link:
        first, second = wrapped(), wrapped(nn.Linear(3, 3))
        of_first, of_second = loops.sgd(first), loops.sgd(second)
        for step in range(first_pause + 3 * STEPS):
            of_first.zero_grad()
            of_second.zero_grad()
            second(first(loops.batch(rank, step)[0])).square().mean().backward()
            of_second.step()
            if not first_pause <= step < first_pause + 2 * STEPS:
                of_first.step()
            assert step != first_pause + 2 * STEPS - 1 or plan_of(second) == "four_bits", link.lines
        assert plan_of(first) == plan_of(second) == "four_bits", link.lines
        assert not count("goes back", link) and not count("ruled out", link), link.lines
    assert_equal_on_all_ranks([*first.parameters(), *second.parameters()])


@pytest.mark.parametrize("first_pause", [0, 2, STEPS])
@SLOW
def test_an_optimizer_that_pauses_does_not_stop_the_choice(pool: Pool, first_pause: int) -> None:
    pool.run(with_pause, 2, first_pause)


def with_copies(rank: int, workers: int, wait: float) -> None:
    with simulated_link("ab", wait) as link:
        model = wrapped()
        optimizer = loops.sgd(model)
        train(model, optimizer, link, STEPS)
        assert model.is_attached == (wait == SLOW_LINK)
        for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
            assert not twin.is_attached
            loops.same(loops.weights(twin), before := loops.weights(model))
            train(twin, loops.sgd(twin), link, 3)
            assert_equal_on_all_ranks(twin.parameters())
            loops.same(loops.weights(model), before)
            assert not torch.equal(loops.weights(twin)[0], before[0])
        train(model, optimizer, link, STEPS)
        assert model.is_attached == (wait == SLOW_LINK), link.lines
    assert_equal_on_all_ranks(model.parameters())


@pytest.mark.parametrize("wait", [FAST_LINK, SLOW_LINK])
def test_a_copy_of_the_wrapper_trains_by_itself(pool: Pool, wait: float) -> None:
    pool.run(with_copies, 2, wait)


def in_epochs(rank: int, workers: int, case: str, wait: float) -> tuple[list[str], list[torch.Tensor]]:
    """Train for some epochs within join(). Return the plan of each epoch, and the weights."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
    from torch.distributed.optim import ZeroRedundancyOptimizer

    with simulated_link("ab", wait or FAST_LINK) as link:
        model = wrapped() if wait else nn.parallel.DistributedDataParallel(loops.mlp())
        if case == "hook":
            model.register_comm_hook(None, default_hooks.allreduce_hook)
        is_sharded = case == "zero"
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW) if is_sharded else loops.sgd(model)
        plans = []
        for epoch in range(6):
            has_no_batches = case == "no batches" and rank == 1 and epoch % 3 == 0
            with Join([model, optimizer]) if is_sharded else model.join():
                of_epoch = train(model, optimizer, link, 0 if has_no_batches else 10 + 3 * rank)
                assert set(of_epoch) <= {link.plan}
            plans.append(link.plan)
            assert_equal_on_all_ranks(model.parameters())
    assert len(in_order(plans)) == (2 if wait == SLOW_LINK and not is_sharded else 1), (plans, link.lines)
    return plans, loops.weights(model)


JOINS = ["uneven", *(pytest.param(case, marks=SLOW) for case in ("hook", "zero", "no batches"))]


@pytest.mark.parametrize("case", JOINS)
def test_without_a_plan_join_gives_the_bits_of_ddp(pool: Pool, case: str) -> None:
    loops.same(*(pool.run(in_epochs, 2, case, wait)[0][1] for wait in (FAST_LINK, 0)))


@pytest.mark.parametrize("case", JOINS)
def test_a_script_with_join_switches_between_two_blocks(pool: Pool, case: str) -> None:
    (plans, _), (of_rank_1, _) = pool.run(in_epochs, 2, case, SLOW_LINK)
    assert plans == of_rank_1


def with_error_in_join(rank: int, workers: int, function: str, failing: int, first_error: int) -> None:
    with simulated_link("abc"[:workers], SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(nn.Sequential(loops.mlp(), nn.BatchNorm1d(3)))
        optimizer = loops.sgd(model)
        train(model, optimizer, link, STEPS)
        with model.join():  # The ranks now have counted different numbers of steps.
            assert set(train(model, optimizer, link, 5 - rank)) == {"four_bits"}
        error = patch(f"relaxc.training.worker.{function}", side_effect=MemoryError("no room"))
        with ExitStack() as stack, model.join():
            for step in range(2 + 4 * rank):
                if (rank, step) == (failing, first_error):
                    stack.enter_context(error)
                loops.step(model, optimizer, rank, step)
        assert not model.is_attached and count("is ruled out", link) == 1, link.lines
        assert_equal_on_all_ranks(model.parameters())
        with model.join():
            train(model, optimizer, link, 3)


@pytest.mark.parametrize(
    ("workers", "function", "failing", "first_error"),
    [
        (2, "loop_checks.LoopChecks.before_update", 1, 3),  # Rank 0 has no batches left.
        (2, "join.UnevenInputs._shadow_backward", 0, 0),
        pytest.param(2, "loop_checks.LoopChecks.before_update", 0, 0, marks=SLOW),
        pytest.param(2, "loop_checks.LoopChecks.after_update", 1, 5, marks=SLOW),  # in the last step
        pytest.param(2, "join.UnevenInputs.__init__", 1, 0, marks=SLOW),
        pytest.param(2, "join.UnevenInputs._copy_replicated", 0, 0, marks=SLOW),
        pytest.param(3, "passes.Passes.backward_done", 1, 2, marks=SLOW),
    ],
)
def test_after_an_error_within_join_torch_serves_the_rest_of_the_block(
    pool: Pool, workers: int, function: str, failing: int, first_error: int
) -> None:
    pool.run(with_error_in_join, workers, function, failing, first_error)


def with_idle_rank(rank: int, workers: int, case: str) -> tuple[list[torch.Tensor], float]:
    """End with a block in which rank 0 has no batch. Return the weights and the rate that all ranks must get."""
    with simulated_link("ab", SLOW_LINK) as link:
        model = wrapped(nn.Sequential(loops.mlp(), nn.BatchNorm1d(3)))
        optimizer = loops.sgd(model)
        train(model, optimizer, link, STEPS)
        join = model.join()
        if case == "same Join again":
            with join:
                train(model, optimizer, link, 1)
        elif case == "exception before":
            with suppress(KeyError), join:
                train(model, optimizer, link, 1)
                raise KeyError
            model.detach()
            join = model.join()
        elif case == "error after evaluation":
            with torch.no_grad():
                model(loops.batch(rank, 0)[0])
            give_up(model._watched.worker, "no room")
        with join:
            train(model, optimizer, link, 4 * rank)
            if rank == 1 and case == "error at the end":
                optimizer.param_groups[0]["lr"] /= 2
                give_up(model._watched.worker, "no room")
            ahead = loops.weights(model), optimizer.param_groups[0]["lr"]
        assert model.is_attached == (case == "same Join again")
    return ahead if rank == 1 else (loops.weights(model), optimizer.param_groups[0]["lr"])


@pytest.mark.parametrize(
    "case",
    [
        "error at the end",
        *(pytest.param(case, marks=SLOW) for case in ("error after evaluation", "exception before", "same Join again")),
    ],
)
def test_a_rank_without_batches_gets_all_steps_of_the_other_rank(pool: Pool, case: str) -> None:
    (weights, rate), (weights_ahead, rate_ahead) = pool.run(with_idle_rank, 2, case)
    loops.same(weights, weights_ahead)
    assert rate == rate_ahead


def with_late_join(rank: int, workers: int, steps: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model = wrapped()
        optimizer = loops.sgd(model)
        train(model, optimizer, link, steps)
        with Join([model]):
            assert len(set(train(model, optimizer, link, 3 * rank))) <= 1
    assert_equal_on_all_ranks(model.parameters())


@SLOW
def test_the_first_join_may_come_while_a_switch_is_under_way(pool: Pool) -> None:
    for steps in (3, 4, 5, 6, STEPS):
        pool.run(with_late_join, 2, steps)


def with_late_last_step(rank: int, workers: int) -> None:
    """As in nanoGPT, rank 0 evaluates alone before the last step. Rank 1 makes this step meanwhile, and ends."""
    with on_host("ab", rank):
        model = wrapped(spec=loops.plan("relax with late_updates { compress = none, boost = 1 }"))
        optimizer = loops.sgd(model)
        for step in range(2 * span_of(model.plan.manifest, workers)):
            loops.step(model, optimizer, rank, step)
        if rank == 0:
            dist.barrier()
        loops.step(model, optimizer, rank, 0)
        if rank == 1:
            del model, optimizer
            gc.collect()  # closes the plan's connections
            dist.barrier()


def test_a_worker_may_end_before_another_one_begins_its_last_step(pool: Pool) -> None:
    pool.run(with_late_last_step, 2)
