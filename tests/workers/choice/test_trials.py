"""A run without a spec is torch's own until a plan pays. It tries the plan, and it can go back."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from pool import Pool
from simulated_link import COMPUTING, Link, only, simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import relaxc
from relaxc.choice.account import describe
from relaxc.training.model.sharded_parameter import local_part

FAST, SLOW_LINK = 0.005, 1.0
"""The seconds for which a step of DDP waits."""
SLOW = pytest.mark.slow


def train(model: nn.Module, optimizer: Any, link: Link, steps: int, first: int = 0) -> list[str]:
    """Return the rung of each step."""
    rungs = []
    for step in range(first, first + steps):
        loops.step(model, optimizer, dist.get_rank(), step)
        rungs.append(link.rung)
    return rungs


def in_order(rungs: list[str]) -> list[str]:
    return [rung for rung, _ in itertools.groupby(rungs)]


def assert_equal_on_all_ranks(tensors: Iterator[torch.Tensor] | list[torch.Tensor], group: Any = None) -> None:
    own = [local_part(tensor).detach() for tensor in tensors]
    gathered: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(gathered, own, group)
    for other in gathered:
        loops.same(own, other)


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
    with simulated_link("ab", FAST) as link, refused:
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
        rungs = train(model, optimizer, link, 60)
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
        ("quickstart", {}, "fp16"),
        ("late_updates", {}, "none"),
        pytest.param("quickstart", {"static_graph": True}, "built-in", marks=SLOW),
        pytest.param("quickstart", {"gradient_as_bucket_view": True}, "PowerSGD", marks=SLOW),
        pytest.param("late_gradients", {"find_unused_parameters": True}, "none", marks=SLOW),
        pytest.param("late_signs", {}, "none", marks=SLOW),
    ],
)
def test_a_plan_that_is_slower_than_predicted_is_left_for_good(pool: Pool, name: str, options: dict, hook: str) -> None:
    pool.run(with_slow_plan, 2, name, options, hook)


def hsdp_model(workers: int) -> tuple[nn.Module, Any]:
    """Return a model with two replicas, as `relaxc run` prepares it, and the group of its replicas."""
    from torch.distributed.fsdp import fully_shard

    from relaxc.ddp import composable

    mesh = dist.init_device_mesh("cpu", (2, workers // 2), mesh_dim_names=("replicate", "shard"))
    module = fully_shard(loops.mlp(), mesh=mesh)
    composable._prepare_sharded(module)
    return module, mesh["replicate"].get_group()


def with_recovering_link(rank: int, workers: int, hosts: str, name: str, wrap: Callable[[nn.Module], Any]) -> Any:
    with simulated_link(hosts, FAST, "fastest", wanted=only(name)) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        called, optimizer, rungs = wrap(model), torch.optim.AdamW(model.parameters(), lr=0.01), []
        for link.wait in (FAST, SLOW_LINK, FAST):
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
        ("ab", "quickstart", unchanged),
        pytest.param("aabb", "quickstart", unchanged, marks=SLOW),
        pytest.param("aabb", "late_updates", unchanged, marks=SLOW),
        pytest.param("ab", "late_updates", compiled, marks=SLOW),
        pytest.param("aa", "quickstart", unchanged, marks=SLOW),
    ],
)
def test_the_run_follows_a_link_that_falls_and_recovers(pool: Pool, hosts: str, name: str, wrap: Any) -> None:
    account = pool.run(with_recovering_link, len(hosts), hosts, name, wrap)[0]
    before, plan, after = account.plans
    assert (before.plan, plan.plan, after.plan) == ("torch's DDP", name, "torch's DDP")
    assert (plan.first_step, account.steps) == (before.steps, 180)
    assert plan.torch_step_seconds == pytest.approx(COMPUTING + SLOW_LINK)
    assert account.saved_seconds > plan.steps * SLOW_LINK / 2
    assert ("probably higher than with DDP" in describe(account)[-1]) == (name != "quickstart")
