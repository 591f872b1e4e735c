"""In automatic mode, a run is torch's own until a plan pays. It tries the plan, and it can go back."""

import copy
import os
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import pytest
import torch
import torch.distributed as dist
from autotuning import (
    FAST_LINK,
    SLOW,
    SLOW_LINK,
    as_patched,
    assert_equal_on_all_ranks,
    failing_trace,
    in_order,
    plans_of,
    train,
    with_two_replicas,
)
from pool import Pool
from simulated_link import BOTH_PLANS, COMPUTING, simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

import relaxc
from relaxc.autotune import preparer
from relaxc.autotune.check import CheckedWorker
from relaxc.autotune.timer import StepTimer
from relaxc.integrations.ddp.wrapper import model_of


def with_hook(model: Any, hook: str) -> Any:
    if hook == "fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "built-in":
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    return model


def on_fast_link(rank: int, workers: int, hook: str) -> list[str]:
    plain = with_hook(nn.parallel.DistributedDataParallel(loops.mlp()), hook)
    groups = len(dist.distributed_c10d._world.pg_map)
    refused = patch("relaxc.autotune.model.start_worker", side_effect=AssertionError)
    with simulated_link("ab", FAST_LINK) as link, refused:
        wrapped = with_hook(relaxc.DistributedDataParallel(loops.mlp()), hook)
        for model in (plain, wrapped):
            train(model, loops.sgd(model), link, 24)
        assert wrapped.relaxed.iterations == 24 and wrapped.relaxed.metrics()["wait_fraction"] < 0.1
        assert not wrapped.is_attached and not link.builds
        assert [plan.plan for plan in link.summary().plans] == ["torch's DDP"]
    assert len(dist.distributed_c10d._world.pg_map) == groups
    loops.same(loops.weights(wrapped), loops.weights(plain))
    return link.lines


@pytest.mark.parametrize("hook", ["none", "fp16"])
def test_where_no_plan_pays_the_run_has_the_bits_of_ddp(pool: Pool, hook: str) -> None:
    lines, of_rank_1 = pool.run(on_fast_link, 2, hook)
    assert lines == ["a step takes 105 ms and waits 5 ms for the network, so the run stays with torch's DDP"]
    assert not of_rank_1


def with_slow_plan(rank: int, workers: int, name: str, options: dict[str, Any], hook: str) -> None:
    slower = {name: 2 * SLOW_LINK}
    with simulated_link("ab", SLOW_LINK, computing=slower, plans=[name]) as link:
        model = with_hook(relaxc.DistributedDataParallel(loops.mlp(), **options), hook)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        plans = train(model, optimizer, link, 60)
    assert in_order(plans) == ["allreduce", name, "allreduce"], link.lines
    assert plans.count(name) <= 20
    assert rank or any(line.startswith("the run goes back to torch's DDP: a step takes 2") for line in link.lines)
    assert_equal_on_all_ranks(model.parameters())
    if not options.get("static_graph"):  # DDP goes on as a new DDP with these weights would.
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
        ("three_bits", {}, "none"),
        pytest.param("four_bits", {"static_graph": True}, "built-in", marks=SLOW),
        pytest.param("four_bits", {"gradient_as_bucket_view": True}, "none", marks=SLOW),
        pytest.param("four_bits", {"find_unused_parameters": True}, "none", marks=SLOW),
    ],
)
def test_a_plan_that_is_slower_than_predicted_is_left_for_good(pool: Pool, name: str, options: dict, hook: str) -> None:
    pool.run(with_slow_plan, 2, name, options, hook)


def with_recovering_link(rank: int, workers: int, hosts: str, name: str, wrap: Callable[[nn.Module], Any]) -> Any:
    with simulated_link(hosts, FAST_LINK, plans=[name]) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        called, optimizer, plans = wrap(model), torch.optim.AdamW(model.parameters(), lr=0.01), []
        for link.wait in (FAST_LINK, SLOW_LINK, FAST_LINK):
            plans += train(called, optimizer, link, 60, len(plans))
        assert model.relaxed.iterations == len(plans)
        summary = link.summary()
    assert in_order(plans) == ["allreduce", name, "allreduce"], link.lines
    assert_equal_on_all_ranks([*model.parameters(), *(state["exp_avg"] for state in optimizer.state.values())])
    return summary


def compiled(model: nn.Module) -> Any:
    return torch.compile(model, backend="aot_eager")


def unchanged(model: nn.Module) -> Any:
    return model


@pytest.mark.parametrize(
    ("hosts", "name", "wrap"),
    [
        ("ab", "four_bits", unchanged),
        pytest.param("aabb", "four_bits", unchanged, marks=SLOW),
        pytest.param("ab", "three_bits", compiled, marks=SLOW),
        pytest.param("aa", "four_bits", unchanged, marks=SLOW),
    ],
)
def test_the_run_follows_a_link_that_falls_and_recovers(pool: Pool, hosts: str, name: str, wrap: Any) -> None:
    summary = pool.run(with_recovering_link, len(hosts), hosts, name, wrap)[0]
    before, plan, after = summary.plans
    assert (before.plan, plan.plan, after.plan) == ("torch's DDP", name, "torch's DDP")
    assert (plan.first_step, summary.steps) == (before.steps, 180)
    assert plan.torch_step_seconds == pytest.approx(COMPUTING + SLOW_LINK)
    assert before.predicted_step_seconds is None and 0 < plan.predicted_step_seconds < plan.torch_step_seconds
    assert summary.saved_seconds > plan.steps * SLOW_LINK / 2


def with_shards(rank: int, workers: int, name: str, waits: list[float]) -> None:
    with simulated_link("a" * (workers // 2) + "b" * (workers // 2), FAST_LINK, plans=[name]) as link:
        (plain, _), (module, replicas) = with_two_replicas(loops.mlp()), with_two_replicas(loops.mlp())
        optimizer, plans = torch.optim.AdamW(module.parameters(), lr=0.01), []
        model, groups = as_patched(module), len(dist.distributed_c10d._world.pg_map)
        for link.wait in waits:
            plans += train(model, optimizer, link, 50, len(plans))
        assert link.summary().plans[-1].plan == "torch's FSDP2"
        if SLOW_LINK not in waits:
            assert not link.builds and len(dist.distributed_c10d._world.pg_map) == groups
            train(plain, torch.optim.AdamW(plain.parameters(), lr=0.01), link, len(plans))
            loops.same(*([weight.to_local() for weight in each.parameters()] for each in (module, plain)))
    assert in_order(plans) == (["allreduce", name, "allreduce"] if SLOW_LINK in waits else ["allreduce"]), link.lines
    states = [state["exp_avg"] for state in optimizer.state.values()]
    assert_equal_on_all_ranks([*module.parameters(), *states], replicas)


@SLOW
def test_where_no_plan_pays_a_sharded_run_has_the_bits_of_fsdp(pool: Pool) -> None:
    pool.run(with_shards, 4, "four_bits", [FAST_LINK])


@SLOW
@pytest.mark.parametrize("name", BOTH_PLANS)
def test_a_run_with_two_shards_follows_a_link_that_falls_and_recovers(pool: Pool, name: str) -> None:
    pool.run(with_shards, 4, name, [FAST_LINK, SLOW_LINK, FAST_LINK])


def with_unfrozen_layer(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK) as link:
        (module := loops.mlp())[0].requires_grad_(False)
        optimizer = loops.sgd(with_two_replicas(module)[0])
        model = as_patched(module)
        assert train(model, optimizer, link, 16)[-1] == "four_bits"
        module.requires_grad_(True)
        assert in_order(train(model, optimizer, link, 16)) == ["allreduce", "four_bits"]
    assert_equal_on_all_ranks(module.parameters())


@pytest.mark.slow
def test_a_sharded_run_autotunes_anew_when_the_script_unfreezes_a_layer(pool: Pool) -> None:
    pool.run(with_unfrozen_layer, 2)


def with_chunked_loss(rank: int, workers: int) -> None:
    from torch.distributed.fsdp import fully_shard

    from relaxc.integrations.fsdp.patch import _call_method

    with simulated_link("ab", SLOW_LINK) as link:
        module, head = loops.mlp(), nn.Linear(3, 3)
        mesh = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
        module[0].add_module("head", fully_shard(head, mesh=mesh))
        optimizer, model = loops.sgd(fully_shard(module, mesh=mesh)), as_patched(module)

        def make_step(step: int) -> None:
            optimizer.zero_grad()
            detached = (hidden := model(loops.batch(rank, step)[0])).detach().requires_grad_()
            for chunk in detached.chunk(2):
                _call_method(head, head, chunk).square().mean().backward()
            hidden.backward(detached.grad)
            optimizer.step()

        assert in_order(plans_of(make_step, link, 16)) == ["allreduce", "four_bits"], link.lines
        assert link.summary().steps == 16
    assert_equal_on_all_ranks(module.parameters())


def test_the_passes_of_a_chunked_loss_belong_to_one_step(pool: Pool) -> None:
    pool.run(with_chunked_loss, 2)


def with_falling_link(rank: int, workers: int, loop: str) -> None:
    with simulated_link("ab", 0.03, plans=BOTH_PLANS) as link:
        model, scaler = (
            relaxc.DistributedDataParallel(loops.mlp()),
            torch.amp.GradScaler("cpu", enabled=loop == "scaler"),
        )
        optimizer, plans = torch.optim.AdamW(model.parameters(), lr=0.01), []

        def passes(step: int) -> None:
            for number in reversed(range(3 if loop in ("no_sync", "accumulation") else 1)):
                with model.no_sync() if number and loop == "no_sync" else nullcontext():
                    scaler.scale(loops.loss(model, loops.batch(rank, step + number))).backward()

        def make_step(step: int) -> None:
            if loop == "closure":
                optimizer.step(partial(passes, step))
            else:
                passes(step)
                scaler.step(optimizer)
                scaler.update()
            optimizer.zero_grad()

        for link.wait in (0.03, 10 * SLOW_LINK, 1e-4):
            plans += plans_of(make_step, link, 70)
        assert model.relaxed.iterations == len(plans) * (3 if loop == "accumulation" else 1)
    assert in_order(plans) == ["allreduce", *BOTH_PLANS, "four_bits", "allreduce"], link.lines
    assert_equal_on_all_ranks([*model.parameters(), *(state["exp_avg"] for state in optimizer.state.values())])


@pytest.mark.parametrize(
    "loop", ["plain", *(pytest.param(loop, marks=SLOW) for loop in ("no_sync", "accumulation", "closure", "scaler"))]
)
def test_the_run_takes_fewer_bits_on_a_slower_link_and_returns_plan_by_plan(pool: Pool, loop: str) -> None:
    pool.run(with_falling_link, 2, loop)


def with_long_wait(rank: int, workers: int) -> int:
    with simulated_link("ab", 500.0, plans=BOTH_PLANS) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        plans = train(model, loops.sgd(model), link, 8)
    assert link.builds == ["three_bits"]
    return 1 + plans.count("allreduce")


def test_with_long_waits_one_build_leads_to_a_switch_after_three_steps(pool: Pool) -> None:
    assert pool.run(with_long_wait, 2) == [3, 3]


def with_one_stall(rank: int, workers: int, stalled_step: int) -> list[str]:
    with simulated_link("ab", FAST_LINK, plans=BOTH_PLANS) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer, plans = loops.sgd(model), []
        for link.wait, steps in ((FAST_LINK, stalled_step - 1), (4.0, 1), (FAST_LINK, 12)):
            plans += train(model, optimizer, link, steps, len(plans))
    return in_order(plans)


@pytest.mark.parametrize("stalled_step", [2, 3, 4])
def test_one_stall_of_a_fast_link_leads_to_no_plan(pool: Pool, stalled_step: int) -> None:
    assert pool.run(with_one_stall, 2, stalled_step) == [["allreduce"]] * 2


def with_endless_build(rank: int, workers: int) -> None:
    build = SimpleNamespace(is_ready=False, error="", dtypes={"f32"})
    with simulated_link("ab", 500.0) as link, patch.object(preparer, "PlanBuild", return_value=build) as start:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)
        assert train(model, optimizer, link, 6) == ["allreduce"] * 6 and start.called
        if rank == 1:
            os._exit(0)
        with pytest.raises(RuntimeError):
            train(model, optimizer, link, 1, 6)


def test_a_run_trains_during_a_build_and_notices_a_rank_that_dies(pool: Pool) -> None:
    pool.run(with_endless_build, 2, failing=1)


def with_slow_checks(rank: int, workers: int, wrappers: int) -> list[str]:
    """A check makes its own step slower than DDP's, and also the next step, as on a link with a long latency."""
    check, checked = CheckedWorker.discard_wrong_means, set()

    def note_check(worker: CheckedWorker) -> bool:
        checked.add(len(plans))
        return check(worker)

    def note_step(timer: StepTimer, number: int, *arguments: Any) -> None:
        steps[number] = len(plans)
        end_sample(timer, number, *arguments)

    def read_with_checks(timer: StepTimer, marks: Any) -> Any:
        sample = read(timer, marks)
        is_slowed = not checked.isdisjoint((steps[sample.number], steps[sample.number] - 1))
        return msgspec.structs.replace(sample, seconds=sample.seconds + 2 * SLOW_LINK * is_slowed)

    with simulated_link("ab", SLOW_LINK) as link, patch.object(CheckedWorker, "discard_wrong_means", note_check):
        read, end_sample, plans, steps = StepTimer._read, StepTimer.end_sample, [], {}
        models = [relaxc.DistributedDataParallel(loops.mlp()) for _ in range(wrappers)]
        optimizers = list(map(loops.sgd, models))
        with patch.multiple(StepTimer, _read=read_with_checks, end_sample=note_step):
            for step in range(30):
                for model, optimizer in zip(models, optimizers, strict=True):
                    loops.step(model, optimizer, rank, step)
                plans.append(link.plan)
    assert len(checked) >= 6 and in_order(plans) == ["allreduce", "four_bits"], link.lines
    return link.lines


@pytest.mark.parametrize("wrappers", [1, 3])
def test_a_trial_does_not_time_its_own_checks(pool: Pool, wrappers: int) -> None:
    assert "the run keeps four_bits: a step takes 240 ms" in "\n".join(pool.run(with_slow_checks, 2, wrappers)[0])


class Backwards(nn.Sequential):
    """Uses its layers in the opposite order of their registration."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self[0](self[1](x))


def with_observed_order(rank: int, workers: int) -> list[str]:
    with simulated_link("ab", SLOW_LINK), failing_trace():
        model = relaxc.DistributedDataParallel(Backwards(nn.Linear(64, 64, bias=False), nn.Linear(64, 64, bias=False)))
        optimizer = loops.sgd(model)
        while not model.is_attached:
            model(torch.ones(64)).sum().backward()
            optimizer.step()
    trace = model_of(model).hook.worker._worker.scheduled.manifest.trace
    model.detach()
    return sorted(trace.weights, key=trace.ready)


def test_an_autotuned_plan_sends_the_gradients_in_their_observed_order(pool: Pool) -> None:
    assert pool.run(with_observed_order, 2) == [["0.weight", "1.weight"]] * 2
