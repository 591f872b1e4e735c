"""Autotuning under the loops of real scripts: several models, ranks that differ, pauses, copies and join()."""

import copy
import gc
import pickle
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import FAST_LINK, SLOW, SLOW_LINK, assert_equal_on_all_ranks, count, in_order, plan_of, plans_of, train
from pool import Pool
from pretended_hosts import on_host
from simulated_link import _autotuner, simulated_link
from torch import nn
from torch.distributed.algorithms.join import Join

import relaxc
from relaxc.autotune.observer import span_of
from relaxc.integrations.ddp.wrapper import model_of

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
        assert plan_of(first) == plan_of(second) == name, link.lines
        assert count("switches to", link) == count("the run keeps", link) == 1, link.lines
        assert link.summary().steps == pytest.approx(STEPS + 10, abs=3)  # The first exchanges show the models.
    assert_equal_on_all_ranks([*first.parameters(), *second.parameters()])


@pytest.mark.parametrize(
    ("loop", "name"),
    [
        pytest.param("shared optimizer", "four_bits", marks=SLOW),
        ("gan", "four_bits"),
        pytest.param("gan", "three_bits", marks=SLOW),
    ],
)
def test_all_models_of_a_process_switch_together(pool: Pool, loop: str, name: str) -> None:
    pool.run(with_two_models, 2, loop, name)


def with_later_model(rank: int, workers: int, case: str) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        first = wrapped()
        of_first = loops.sgd(first)
        assert train(first, of_first, link, STEPS)[-1] == "four_bits"
        module, first = first.module, None if case == "same module" else first
        second = wrapped(module if case == "same module" else None)
        of_second = of_first if case == "same module" else loops.sgd(second)
        if case == "dropped":
            first = of_first = None
        for step in range(2 * STEPS):
            if case == "joins in":
                loops.step(first, of_first, rank, step)
            loops.step(second, of_second, rank, step)
            assert_equal_on_all_ranks(second.parameters())
        assert plan_of(second) == "four_bits", link.lines
        assert [plan.plan for plan in link.summary().plans] == ["torch's DDP", "four_bits"] * 2
        if first is not None:
            train(first, of_first, link, 4 * STEPS)
            assert plan_of(first) == "four_bits", link.lines
            assert_equal_on_all_ranks(first.parameters())


@pytest.mark.parametrize("case", ["joins in", "same module", "in turn", "dropped"])
@SLOW
def test_a_model_that_starts_later_gets_a_plan_too(pool: Pool, case: str) -> None:
    pool.run(with_later_model, 2, case)


def with_waking_model(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK, latency=1e-3) as link:
        idle, busy = wrapped(), wrapped()
        loops.backward(idle, rank, 0)
        for step in range(STEPS):
            loops.backward(busy, rank, step)
            if _autotuner().preparer.connecting and _autotuner()._next_read is not None:
                break  # The report under way says that the plan of `busy` has connected.
        for model in (idle, busy, idle):
            loops.backward(model, rank, 0)
        assert (plan_of(busy), plan_of(idle)) == ("four_bits", "allreduce"), link.lines


def test_a_model_switches_only_if_all_ranks_have_reported_its_connection(pool: Pool) -> None:
    pool.run(with_waking_model, 2)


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
    assert_equal_on_all_ranks(weight.grad for weight in model.parameters())
    return plans


@pytest.mark.parametrize(
    ("case", "odd_rank"),
    [("skips", 1), pytest.param("evaluates", 0, marks=SLOW), pytest.param("evaluates with gradients", 0, marks=SLOW)],
)
def test_a_step_or_an_evaluation_of_only_some_ranks_does_not_shift_the_switch(
    pool: Pool, case: str, odd_rank: int
) -> None:
    (plans, of_rank_1), (usual, _) = pool.run(with_odd_rank, 2, case, odd_rank), pool.run(with_odd_rank, 2, case, -1)
    assert plans == of_rank_1 == usual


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
def test_an_optimizer_that_pauses_does_not_stop_autotuning(pool: Pool, first_pause: int) -> None:
    pool.run(with_pause, 2, first_pause)


def with_copies(rank: int, workers: int, wait: float) -> None:
    with simulated_link("ab", wait) as link:
        model = wrapped()
        optimizer = loops.sgd(model)
        train(model, optimizer, link, STEPS)
        assert model.is_attached == (wait == SLOW_LINK)
        for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
            assert model_of(twin) is None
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
                train(model, optimizer, link, 0 if has_no_batches else 3 + 3 * rank)
            plans.append(link.plan)
            assert_equal_on_all_ranks(model.parameters())
    assert set(plans[1:]) == {"four_bits" if wait == SLOW_LINK else "allreduce"}, (plans, link.lines)
    return plans, loops.weights(model)


JOINS = ["uneven", *(pytest.param(case, marks=SLOW) for case in ("hook", "zero", "no batches"))]


@pytest.mark.parametrize("case", JOINS)
def test_without_a_plan_join_gives_the_bits_of_ddp(pool: Pool, case: str) -> None:
    loops.same(*(pool.run(in_epochs, 2, case, wait)[0][1] for wait in (FAST_LINK, 0)))


@pytest.mark.parametrize("case", JOINS)
def test_a_script_with_join_switches_also_while_a_rank_has_no_batches(pool: Pool, case: str) -> None:
    (plans, _), (of_rank_1, _) = pool.run(in_epochs, 2, case, SLOW_LINK)
    assert plans == of_rank_1


def with_late_join(rank: int, workers: int, steps: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model = wrapped()
        optimizer = loops.sgd(model)
        train(model, optimizer, link, steps)
        with Join([model]):
            train(model, optimizer, link, 3 * rank)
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
