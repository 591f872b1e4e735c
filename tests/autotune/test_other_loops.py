"""Autotuning under loops in which a call of the wrapper or of the optimizer is not what it seems to be."""

import copy
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import (
    FAST_LINK,
    SLOW_LINK,
    as_patched,
    assert_equal_on_all_ranks,
    count,
    in_order,
    plans_of,
    train,
    with_two_replicas,
)
from pool import Pool
from pretended_hosts import on_host
from simulated_link import simulated_link
from torch import nn

import relaxc
from relaxc.autotune import tuner
from relaxc.autotune.timer import StepTimer

STEPS = 20
"""Within these steps a run on a slow link has tried and kept its first plan."""


class StepsInForward(nn.Module):
    """Makes its steps as Lightning does with manual optimization: within the wrapper, and with empty closures."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = loops.mlp()
        self.optimizers = [loops.sgd(self.layers[:1]), loops.sgd(self.layers[1:])]

    def forward(self, wrapper: Any, batch: Any) -> None:
        self.zero_grad()
        loss = loops.loss(self.layers, batch)
        wrapper.reducer._rebuild_buckets()
        wrapper.reducer.prepare_for_backward([])
        loss.backward()
        for optimizer in self.optimizers:
            optimizer.step(lambda: None)
        wrapper.require_backward_grad_sync = False


def with_steps_in_forward(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(StepsInForward())

        def make_step(step: int) -> None:
            model.require_backward_grad_sync = True
            model(model, loops.batch(rank, step))

        assert in_order(plans_of(make_step, link, STEPS)) == ["allreduce", "four_bits"], link.lines
        assert link.summary().steps == STEPS
        assert link.summary().torch_bytes == STEPS * sum(weight.nbytes for weight in model.parameters())
    assert_equal_on_all_ranks(model.parameters())


def test_an_update_within_the_forward_pass_begins_no_step(pool: Pool) -> None:
    pool.run(with_steps_in_forward, 2)


def with_odd_rank(rank: int, workers: int, case: str) -> list[str]:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer, average = loops.sgd(model), copy.deepcopy(model).eval()

        def make_step(step: int) -> None:
            optimizer.zero_grad()
            loops.backward(model, rank, step)
            if (case, rank, step) != ("skips its first step", 1, 0):
                optimizer.step()
            if (case, rank, step) == ("evaluates a copy", 0, 2):
                average(loops.batch(rank, step)[0])
            if (case, rank) == ("stays in eval mode", 0):
                model.train(step % 3 == 2)

        plans = plans_of(make_step, link, STEPS)
    assert in_order(plans) == ["allreduce", "four_bits"], link.lines
    return plans


@pytest.mark.parametrize("case", ["skips its first step", "evaluates a copy", "stays in eval mode"])
def test_the_ranks_decide_alike_if_one_rank(pool: Pool, case: str) -> None:
    plans, of_rank_1 = pool.run(with_odd_rank, 2, case)
    assert plans == of_rank_1


@contextmanager
def capturing() -> Any:
    """Pretend that a CUDA graph is captured, in which a use of the timer's events is an error."""
    with (
        patch("torch.cuda.is_initialized", return_value=True),
        patch("torch.cuda.is_current_stream_capturing", return_value=True),
        patch("relaxc.autotune.timer.StepTimer._mark", side_effect=AssertionError),
    ):
        yield


def with_graph(rank: int, workers: int, warm_up: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)
        train(model, optimizer, link, warm_up)
        assert model.is_attached == (warm_up == STEPS)
        (plain := nn.parallel.DistributedDataParallel(copy.deepcopy(model.module))).zero_grad()
        loops.backward(plain, rank, 0)
        model.zero_grad()
        with capturing():
            loops.backward(model, rank, 0)
        loops.same(*([weight.grad for weight in each.parameters()] for each in (model, plain)))
        assert set(train(model, optimizer, link, STEPS)) == {"allreduce"}
    assert count("CUDA graph", link), link.lines


@pytest.mark.parametrize("warm_up", [2, STEPS])
def test_a_cuda_graph_captures_only_torchs_own_exchange(pool: Pool, warm_up: int) -> None:
    pool.run(with_graph, 2, warm_up)


def with_gan(rank: int, workers: int) -> None:
    with simulated_link("ab", FAST_LINK) as link:
        generator, critic = map(relaxc.DistributedDataParallel, (loops.mlp(), nn.Linear(3, 1)))
        optimizers = loops.sgd(critic), loops.sgd(generator)
        for step in range(STEPS):
            inputs, real = loops.batch(rank, step)
            critic(real).mean().backward()
            critic((fake := generator(inputs)).detach()).mean().backward()
            optimizers[0].step()
            critic(fake).mean().backward()
            optimizers[1].step()
        of_generator, of_critic = (sum(p.nbytes for p in model.parameters()) for model in (generator, critic))
        assert link.summary().torch_bytes == pytest.approx(STEPS * (of_generator + 3 * of_critic), rel=0.1)


def test_the_summary_counts_only_the_models_of_each_exchange(pool: Pool) -> None:
    pool.run(with_gan, 2)


class Experts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.ModuleList([loops.mlp(), loops.mlp(width=8)])

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.experts[dist.get_rank()](inputs)


def with_experts(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(Experts(), find_unused_parameters=True)
        assert in_order(train(model, loops.sgd(model), link, STEPS)) == ["allreduce", "four_bits"], link.lines
    assert_equal_on_all_ranks(model.parameters())


def test_ranks_that_use_different_parameters_get_one_plan(pool: Pool) -> None:
    pool.run(with_experts, 2)


def with_own_frozen_parameter(rank: int, workers: int) -> None:
    module = loops.mlp()
    module.register_parameter("count", nn.Parameter(torch.zeros(1), requires_grad=False))
    with simulated_link("ab", 1.0):
        model = relaxc.DistributedDataParallel(module)
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.01)
        for step in range(20):
            loops.step(model, optimizer, rank, step)
            module.count += rank
    assert module.count == 20 * rank and model.is_attached


def test_no_plan_overwrites_frozen_parameters_that_differ_between_the_ranks(pool: Pool) -> None:
    pool.run(with_own_frozen_parameter, 2)


def with_python_reducer(rank: int, workers: int) -> None:
    torch._dynamo.reset()  # An earlier test may have marked the forward of DDP as skipped.
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"), simulated_link("ab", 1.0):
        model = relaxc.DistributedDataParallel(loops.mlp())
        loops.step(torch.compile(model, backend="eager", fullgraph=True), loops.sgd(model), rank, 0)


@pytest.mark.slow
def test_a_compiled_exchange_of_ddp_stays_one_graph(pool: Pool) -> None:
    pool.run(with_python_reducer, 2)


def with_compiled_backward(rank: int, workers: int, way: str) -> None:
    torch._dynamo.reset()
    torch._dynamo.utils.counters.clear()
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp()) if way == "wrapper" else loops.mlp()
        forward = as_patched(with_two_replicas(model)[0]) if way == "fully_shard" else model
        optimizer = loops.sgd(model)
        if way == "attach":
            loops.plan("four_bits").attach(model, optimizer)
        backward = torch.compile(lambda loss: loss.backward(), backend="eager")
        for step in range(STEPS):
            optimizer.zero_grad()
            backward(loops.loss(forward, loops.batch(rank, step)))
            optimizer.step()
        assert way == "attach" or link.plan == "four_bits"
    assert not torch._dynamo.utils.counters["stats"]["unique_graphs"]
    assert_equal_on_all_ranks(model.parameters())


@pytest.mark.parametrize("way", ["wrapper", "attach", pytest.param("fully_shard", marks=pytest.mark.slow)])
def test_a_compiled_function_may_call_backward(pool: Pool, way: str) -> None:
    pool.run(with_compiled_backward, 2, way)


def without_optimizer(rank: int, workers: int) -> None:
    with simulated_link("ab", 1.0) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        assert plans_of(lambda step: loops.backward(model, rank, step), link, 8)[-1] == "four_bits"


def test_a_loop_without_an_optimizer_gets_a_plan_too(pool: Pool) -> None:
    pool.run(without_optimizer, 2)


def with_pauses(rank: int, workers: int) -> Any:
    """Only the passes move the clock: 1 s each, and a step has three. An evaluation takes 100 s."""
    now = [0.0]
    with (
        on_host("ab", rank),
        patch.dict(tuner._autotuners, clear=True),
        patch("relaxc.autotune.summary._written_summaries"),
    ):
        model = relaxc.DistributedDataParallel(loops.mlp())
        model.module[0].register_forward_hook(lambda *_: now.append(now[-1] + (1 if torch.is_grad_enabled() else 100)))
        with patch.object(StepTimer, "_mark", lambda _: now[-1]):
            for step in range(STEPS):
                for number in range(3):
                    with model.no_sync() if number < 2 else nullcontext():
                        loops.backward(model, rank, step)
                if step % 4 == 0:
                    with torch.no_grad():
                        model(torch.ones(6))
        return model.relaxed._model.autotuner.summary.as_record().plans


def test_a_step_includes_its_accumulation_and_no_occasional_evaluation(pool: Pool) -> None:
    (plan,) = pool.run(with_pauses, 2)[0]
    assert (plan.steps, plan.step_seconds, plan.wait_seconds) == (STEPS, 3, 0)
