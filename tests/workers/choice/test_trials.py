"""A run without a spec is torch's own until a plan pays. It tries the plan, and it can go back."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from choosing import (
    FAST_LINK,
    SLOW,
    SLOW_LINK,
    assert_equal_on_all_ranks,
    count,
    in_order,
    reach,
    train,
    with_two_replicas,
)
from pool import Pool
from simulated_link import COMPUTING, only, simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import relaxc
from relaxc.choice.account import describe


def with_hook(model: Any, hook: str) -> Any:
    if hook == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "built-in":
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    elif hook == "PowerSGD":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return model


def on_fast_link(rank: int, workers: int, hook: str) -> list[str]:
    plain = with_hook(nn.parallel.DistributedDataParallel(loops.mlp()), hook)
    groups = len(dist.distributed_c10d._world.pg_map)
    refused = patch("relaxc.training.plan.Plan.attach", side_effect=AssertionError)
    with simulated_link("ab", FAST_LINK) as link, refused:
        wrapped = with_hook(relaxc.DistributedDataParallel(loops.mlp()), hook)
        for model in (plain, wrapped):
            train(model, loops.sgd(model), link, 24)
        assert wrapped.relaxed.iterations == 24 and wrapped.relaxed.metrics()["wait_share"] < 0.1
        assert not wrapped.is_attached and not link.questions
        assert [plan.plan for plan in link.account().plans] == ["torch's DDP"]
    assert len(dist.distributed_c10d._world.pg_map) == groups
    loops.same(loops.weights(wrapped), loops.weights(plain))
    return link.lines


@pytest.mark.parametrize("hook", ["none", "fp16"])
def test_where_no_plan_pays_the_run_has_the_bits_of_ddp(pool: Pool, hook: str) -> None:
    lines, of_rank_1 = pool.run(on_fast_link, 2, hook)
    assert lines == ["a step computes for 100 ms and waits for 5 ms, so the run stays with torch's DDP"]
    assert not of_rank_1


def with_slow_plan(rank: int, workers: int, name: str, options: dict[str, Any], hook: str) -> None:
    slower = {name: 2 * SLOW_LINK}
    with simulated_link("ab", SLOW_LINK, "fastest", computing=slower, wanted=only(name)) as link:
        model = with_hook(relaxc.DistributedDataParallel(loops.mlp(), **options), hook)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        rungs = train(model, optimizer, link, 130 if name == "late_signs" else 60)  # late_signs needs a run of 80 steps
    assert in_order(rungs) == ["allreduce", name, "allreduce"], link.lines
    assert rungs.count(name) <= 20
    assert rank or any(line.startswith("the run goes back to torch's DDP: a step takes 2") for line in link.lines)
    assert_equal_on_all_ranks(model.parameters())
    if not options.get("static_graph") and hook != "PowerSGD":  # DDP goes on as a new DDP with these weights would.
        module, state = copy.deepcopy((model.module, optimizer.state_dict()))
        plain = with_hook(nn.parallel.DistributedDataParallel(module), hook)
        (other := torch.optim.AdamW(plain.parameters())).load_state_dict(state)
        for each, its_optimizer in ((model, optimizer), (plain, other)):
            loops.step(each, its_optimizer, rank, 0)
        loops.same(loops.weights(model), loops.weights(plain))


@pytest.mark.parametrize(
    ("name", "options", "hook"),
    [
        ("four_bits", {}, "fp16"),
        ("late_updates", {}, "none"),
        pytest.param("four_bits", {"static_graph": True}, "built-in", marks=SLOW),
        pytest.param("four_bits", {"gradient_as_bucket_view": True}, "PowerSGD", marks=SLOW),
        pytest.param("late_gradients", {"find_unused_parameters": True}, "none", marks=SLOW),
        pytest.param("late_signs", {}, "none", marks=SLOW),
    ],
)
def test_a_plan_that_is_slower_than_predicted_is_left_for_good(pool: Pool, name: str, options: dict, hook: str) -> None:
    pool.run(with_slow_plan, 2, name, options, hook)


def with_recovering_link(rank: int, workers: int, hosts: str, name: str, wrap: Callable[[nn.Module], Any]) -> Any:
    with simulated_link(hosts, FAST_LINK, "fastest", wanted=only(name)) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        called, optimizer, rungs = wrap(model), torch.optim.AdamW(model.parameters(), lr=0.01), []
        for link.wait in (FAST_LINK, SLOW_LINK, FAST_LINK):
            rungs += train(called, optimizer, link, 60, len(rungs))
        assert model.relaxed.iterations == len(rungs)
        account = link.account()
    assert in_order(rungs) == ["allreduce", name, "allreduce"], link.lines
    assert_equal_on_all_ranks([*model.parameters(), *(state["exp_avg"] for state in optimizer.state.values())])
    return account


def compiled(model: nn.Module) -> Any:
    return torch.compile(model, backend="aot_eager")


def unchanged(model: nn.Module) -> Any:
    return model


@pytest.mark.parametrize(
    ("hosts", "name", "wrap"),
    [
        ("ab", "four_bits", unchanged),
        pytest.param("aabb", "four_bits", unchanged, marks=SLOW),
        pytest.param("aabb", "late_updates", unchanged, marks=SLOW),
        pytest.param("ab", "late_updates", compiled, marks=SLOW),
        pytest.param("aa", "four_bits", unchanged, marks=SLOW),
    ],
)
def test_the_run_follows_a_link_that_falls_and_recovers(pool: Pool, hosts: str, name: str, wrap: Any) -> None:
    account = pool.run(with_recovering_link, len(hosts), hosts, name, wrap)[0]
    before, plan, after = account.plans
    assert (before.plan, plan.plan, after.plan) == ("torch's DDP", name, "torch's DDP")
    assert (plan.first_step, account.steps) == (before.steps, 180)
    assert plan.torch_step_seconds == pytest.approx(COMPUTING + SLOW_LINK)
    assert before.predicted_step_seconds is None and 0 < plan.predicted_step_seconds < plan.torch_step_seconds
    assert account.saved_seconds > plan.steps * SLOW_LINK / 2
    assert ("probably higher than with DDP" in describe(account)[-1]) == (name != "four_bits")


def with_shards(rank: int, workers: int, name: str, waits: list[float]) -> None:
    with simulated_link("a" * (workers // 2) + "b" * (workers // 2), FAST_LINK, "fastest", wanted=only(name)) as link:
        (plain, _), (module, replicas) = with_two_replicas(loops.mlp()), with_two_replicas(loops.mlp())
        optimizer, rungs = torch.optim.AdamW(module.parameters(), lr=0.01), []
        model, groups = reach(module), len(dist.distributed_c10d._world.pg_map)
        for link.wait in waits:
            rungs += train(model, optimizer, link, 50, len(rungs))
        assert link.account().plans[-1].plan == "torch's FSDP2"
        if SLOW_LINK not in waits:
            assert not link.questions and len(dist.distributed_c10d._world.pg_map) == groups
            train(plain, torch.optim.AdamW(plain.parameters(), lr=0.01), link, len(rungs))
            loops.same(*([weight.to_local() for weight in each.parameters()] for each in (module, plain)))
    assert in_order(rungs) == (["allreduce", name, "allreduce"] if SLOW_LINK in waits else ["allreduce"]), link.lines
    states = [state["exp_avg"] for state in optimizer.state.values()]
    assert_equal_on_all_ranks([*module.parameters(), *states], replicas)


@SLOW
def test_where_no_plan_pays_a_sharded_run_has_the_bits_of_fsdp(pool: Pool) -> None:
    pool.run(with_shards, 4, "four_bits", [FAST_LINK])


@SLOW
@pytest.mark.parametrize("name", ["four_bits", "late_updates"])
def test_a_run_with_two_shards_follows_a_link_that_falls_and_recovers(pool: Pool, name: str) -> None:
    pool.run(with_shards, 4, name, [FAST_LINK, SLOW_LINK, FAST_LINK])


def on_one_machine(rank: int, workers: int) -> None:
    with simulated_link("aa", 10 * SLOW_LINK, "fastest") as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        rungs = train(model, loops.sgd(model), link, 40)
    assert in_order(rungs) == ["allreduce", "four_bits"], link.lines
    assert count("on this machine's own link", link) and not count("--up-to", link) and not count("alone", link)


def test_one_machine_tries_only_the_default_tier(pool: Pool) -> None:
    pool.run(on_one_machine, 2)


def with_long_wait(rank: int, workers: int, wait: float) -> tuple[int, list[str]]:
    with simulated_link("ab", wait) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        rungs = train(model, loops.sgd(model), link, 8)
    assert len(link.questions) == (rank == 0)
    return rungs.count("allreduce"), link.lines


def test_with_long_waits_one_question_leads_to_a_switch_within_four_steps(pool: Pool) -> None:
    for steps, lines in pool.run(with_long_wait, 2, 500.0):
        assert steps <= 4
        assert not lines or any("One machine alone would probably reach a loss sooner" in line for line in lines)


class Backwards(nn.Sequential):
    """Uses its layers in the opposite order of their registration."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self[0](self[1](x))


def with_observed_order(rank: int, workers: int) -> list[str]:
    with simulated_link("ab", SLOW_LINK) as link, patch("os.fork", side_effect=AssertionError("a trace")):
        model = relaxc.DistributedDataParallel(Backwards(nn.Linear(64, 64, bias=False), nn.Linear(64, 64, bias=False)))
        optimizer = loops.sgd(model)
        while not model.is_attached:
            model(torch.ones(64)).sum().backward()
            optimizer.step()
    assert rank or "the buckets follow the order of the gradients in the first step" in link.lines
    trace = model._watched.worker.runner.scheduled.manifest.trace
    model.detach()
    return sorted(trace.weights, key=trace.ready)


def test_a_chosen_plan_sends_the_gradients_in_their_observed_order(pool: Pool) -> None:
    assert pool.run(with_observed_order, 2) == [["0.weight", "1.weight"]] * 2
