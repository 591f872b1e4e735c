"""The autotuner's log is short and true, and the summary counts the bytes that torch would have sent."""

import re
import socket
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from autotuning import FAST_LINK, SLOW, SLOW_LINK, as_patched, in_order, train
from families import FAMILIES
from pool import Pool
from simulated_link import BOTH_PLANS, TORCH, simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

import relaxc
from relaxc.autotune import preparer
from relaxc.autotune.summary import describe
from relaxc.autotune.traffic import ReplicaLayout
from relaxc.integrations.ddp.wrapper import model_of
from relaxc.predict import efficiency

SWITCH = (
    r"step \d+: a step takes .* and waits .* for the network, so the run switches to (\w+) for a trial: "
    r"gradients are sent in \d bits"
)
KEEPS = (
    r"the run keeps (\w+): a step takes .* with \1, and took .* with torch's DDP. Add `--spec \1` to repeat this choice"
)
SHIPPED = efficiency.shipped
SUGGESTION = (
    r"`--spec late_\w+` may reach a loss [\d.]+ times as fast: each worker steps alone, .*\. "
    r"This estimate uses a median statistical efficiency of [\d.]+ on \d+ tasks of .* steps with \d workers"
)


class OwnOptimizer(torch.optim.SGD):
    """relaxc can't know whether such an optimizer keeps a copy of the weights."""


def lines_of_a_run(rank: int, workers: int, hosts: str, wait: float, case: str = "") -> list[str]:
    latency = wait / 2 if case == "latency" else 50e-6
    with simulated_link(hosts, wait, plans=BOTH_PLANS, latency=latency) as link:
        if case == "measured efficiencies":
            efficiency.shipped = SHIPPED  # The link restores this attribute at its end.
        model = relaxc.DistributedDataParallel(loops.mlp())
        trained = model.module[2:] if case == "a part of the model" else model
        optimizer = OwnOptimizer(model.parameters()) if case == "own optimizer" else loops.sgd(trained)
        train(model, optimizer, link, 40)
    return link.lines


def assert_lines(lines: list[str], *patterns: str) -> None:
    assert len(lines) == len(patterns) and all(map(re.fullmatch, patterns, lines, strict=True)), lines


@pytest.mark.parametrize(("hosts", "wait", "plan"), [("ab", 0.03, "four_bits"), ("aa", 10, "three_bits")])
def test_a_switch_takes_two_lines(pool: Pool, hosts: str, wait: float, plan: str) -> None:
    lines, of_rank_1 = pool.run(lines_of_a_run, 2, hosts, wait)
    assert_lines(lines, SWITCH, KEEPS)
    assert all(plan in line for line in lines) and not of_rank_1


def test_one_further_line_names_much_faster_local_steps(pool: Pool) -> None:
    assert_lines(pool.run(lines_of_a_run, 2, "ab", 10 * SLOW_LINK)[0], SWITCH, KEEPS, SUGGESTION)


def test_the_advice_has_the_efficiency_for_the_workers_of_the_run(pool: Pool) -> None:
    *_, advice = pool.run(lines_of_a_run, 2, "ab", 5 * SLOW_LINK, "measured efficiencies")[0]
    assert re.fullmatch(SUGGESTION, advice) and advice.endswith("with 2 workers")


@pytest.mark.parametrize(("hosts", "case"), [("aa", ""), ("ab", "own optimizer"), ("ab", "a part of the model")])
def test_local_steps_are_not_suggested_where_they_may_be_refused(pool: Pool, hosts: str, case: str) -> None:
    assert_lines(pool.run(lines_of_a_run, 2, hosts, 10 * SLOW_LINK, case)[0], SWITCH, KEEPS)


def test_a_run_that_waits_only_for_the_latency_tries_no_plan(pool: Pool) -> None:
    lines = pool.run(lines_of_a_run, 2, "ab", 0.15, "latency")[0]
    stays = ".* 150 ms for the network, but fewer bits would hardly shorten the step, so the run stays with torch's DDP"
    assert_lines(lines, stays, SUGGESTION)


def without_compiler(rank: int, workers: int) -> list[str]:
    errors = dict.fromkeys(BOTH_PLANS if rank else (), "no C++ compiler was found")
    host_name = patch.object(socket, "gethostname", return_value=f"node{rank}")
    with simulated_link("ab", 10 * SLOW_LINK, plans=BOTH_PLANS, build_errors=errors) as link, host_name:
        for _ in range(2):
            model = relaxc.DistributedDataParallel(loops.mlp())
            assert set(train(model, loops.sgd(model), link, 30)) == {TORCH}
    return link.lines


def test_a_host_without_a_compiler_is_named_once(pool: Pool) -> None:
    line = "the run stays with torch's DDP, since host node1 can't build a plan: no C++ compiler was found"
    assert pool.run(without_compiler, 2) == [[line], []]


def with_slow_build(rank: int, workers: int) -> tuple[list[str], list[str], list[str]]:
    """Only rank 1 lacks the plan. Return the log, and the summaries during the build and after it."""
    with simulated_link("ab", 2 * SLOW_LINK) as link:
        build = SimpleNamespace(is_ready=rank == 0, error="", dtypes={"f32"}, plan=loops.plan("four_bits"))
        model = relaxc.DistributedDataParallel(loops.mlp())
        with patch.object(preparer, "PlanBuild", return_value=build):
            assert set(train(model, loops.sgd(model), link, 12)) == {TORCH}
        during, build.is_ready = describe(link.summary()), True
        assert train(model, loops.sgd(model), link, 1) == ["four_bits"]
        return link.lines, during, describe(link.summary())


def test_one_line_announces_a_build_and_the_summary_says_if_it_is_unfinished(pool: Pool) -> None:
    lines, during, after = pool.run(with_slow_build, 2)[0]
    assert_lines(lines, "the run builds four_bits in the background, and goes on with torch's DDP meanwhile.*", SWITCH)
    assert during[-1].startswith("the run has ended before the build of four_bits was finished")
    assert not any("build" in line for line in after)


# --- the bytes of the summary

ELEMENTS = sum(parameter.numel() for parameter in loops.mlp().parameters())


def bytes_of_ddp(rank: int, workers: int, case: str, spec: str | None) -> float:
    """Return the bytes for an element in a step without a plan."""
    with simulated_link("ab", FAST_LINK):
        dtype = torch.bfloat16 if case == "bf16 weights" else torch.float32
        model = relaxc.DistributedDataParallel(loops.mlp().to(dtype), spec=spec)
        if case == "fp16 hook":
            model.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif case == "built-in hook":
            model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
        optimizer = loops.sgd(model)
        for _ in range(10):
            model(torch.ones(6, dtype=dtype)).sum().backward()
            optimizer.step()
        watcher = model_of(model).hook.watcher
        return (watcher.observer if spec else watcher.autotuner).summary.as_record().torch_bytes / 10 / ELEMENTS


@pytest.mark.parametrize(
    ("case", "spec", "size"),
    [
        ("", None, 4),
        ("bf16 weights", None, 2),
        ("fp16 hook", None, 2),
        ("built-in hook", None, 2),
        ("bf16 weights", "four_bits", 2),
    ],
)
def test_the_summary_counts_the_dtype_that_ddp_sends(pool: Pool, case: str, spec: str | None, size: int) -> None:
    assert pool.run(bytes_of_ddp, 2, case, spec)[0] == size


def summary_soon_after_a_switch(rank: int, workers: int) -> Any:
    """The summary as it is if the script frees its model now. The plan's counters can then not be read again."""
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)
        for _ in range(40):
            train(model, optimizer, link, 1)
            if len((summary := model_of(model).hook.watcher.autotuner.summary.as_record()).plans) == 2:
                break
    return summary


def test_the_summary_has_the_bytes_of_a_plan_from_its_first_step(pool: Pool) -> None:
    with_ddp, with_plan = pool.run(summary_soon_after_a_switch, 2)[0].plans
    assert with_plan.steps == 1 and 0 < with_plan.bytes < with_ddp.bytes / with_ddp.steps


def summary_of_spec(rank: int, workers: int, spec: str) -> Any:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(nn.Sequential(loops.mlp(width=1024)), spec=loops.plan(spec))
        for _ in range(2):  # The second optimizer restarts the plan.
            train(model, loops.sgd(model, lr=0.01), link, 12)
        (summary := model_of(model).hook.watcher.observer.summary).update()
        model.detach()
    return summary.as_record()


@pytest.mark.parametrize("spec", ["four_bits", pytest.param("late_updates", marks=SLOW)])
def test_a_named_spec_has_a_summary_too(pool: Pool, spec: str) -> None:
    summary = pool.run(summary_of_spec, 2, spec)[0]
    (plan,) = summary.plans
    assert (plan.plan, plan.steps, plan.step_seconds) == (spec, 24, pytest.approx(0.1 + SLOW_LINK))
    assert 0 < summary.bytes < summary.torch_bytes / 2 and summary.saved_seconds is None


def bytes_across_a_restart(_rank: int, _workers: int) -> tuple[int, int]:
    """Return the bytes of the summary, and the bytes that the plan's counters have added in the same steps."""
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp(width=1024), spec=loops.plan("four_bits"))
        train(model, loops.sgd(model, lr=0.01), link, 12)
        summary = model_of(model).hook.watcher.observer.summary
        before = summary.as_record().bytes, model.relaxed.stats()["host_bytes"]
        train(model, loops.sgd(model, lr=0.01), link, 12)
        after = summary.as_record().bytes, model.relaxed.stats()["host_bytes"]
        model.detach()
    return after[0] - before[0], after[1] - before[1]


def test_a_restart_counts_no_bytes_twice(pool: Pool) -> None:
    in_summary, counted = pool.run(bytes_across_a_restart, 2)[0]
    assert in_summary == pytest.approx(counted, rel=0.01)


def summary_of_wrappers(_rank: int, _workers: int, spec: str, together: bool) -> Any:
    """Train two wrappers for 6 steps, together or one after the other."""
    with simulated_link("ab", SLOW_LINK) as link:
        models = [relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(spec)) for _ in range(2)]
        for group in [models] if together else [models[:1], models[1:]]:
            optimizer = loops.sgd(nn.ModuleList(group), lr=0.01)
            train(lambda inputs, group=group: sum(model(inputs) for model in group), optimizer, link, 6)
        (summary := model_of(models[0]).hook.watcher.observer.summary).update()
        for model in models:
            model.detach()
    return summary.as_record()


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("spec", ["four_bits", pytest.param("late_updates", marks=SLOW)])
def test_wrappers_with_the_same_spec_share_a_summary(pool: Pool, spec: str, together: bool) -> None:
    summary = pool.run(summary_of_wrappers, 2, spec, together)[0]
    assert [(plan.plan, plan.steps) for plan in summary.plans] == [(spec, 6 if together else 12)]
    assert summary.torch_bytes == 12 * 4 * ELEMENTS and summary.bytes > 0


def bytes_before_and_after_last_record(_rank: int, _workers: int) -> tuple[int, int]:
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp(width=1024), spec=loops.plan("late_updates"))
        train(model, loops.sgd(model, lr=0.01), link, 21)
        summary = model_of(model).hook.watcher.observer.summary
        before = summary.as_record().bytes
        summary.update()
        model.detach()
    return before, summary.as_record().bytes


def test_the_summary_has_its_bytes_if_the_model_is_freed_before_the_exit(pool: Pool) -> None:
    """The summary then can't read the worker's counters at the exit."""
    before_exit, at_exit = pool.run(bytes_before_and_after_last_record, 2)[0]
    assert before_exit == pytest.approx(at_exit, rel=0.25)


def bytes_around_detach(_rank: int, _workers: int, spec: str) -> tuple[int, int, int]:
    """Return the summary's bytes before and after a detach, and the bytes of the plan's counters."""
    with simulated_link("ab", SLOW_LINK) as link:
        model = relaxc.DistributedDataParallel(loops.mlp(width=1024), spec=loops.plan(spec))
        # Without a sample, the first step would send the trace, and the summary leaves these bytes out.
        relaxed = model.attach(optimizer := loops.sgd(model, lr=0.01), sample=loops.batch(0, 0)[0])
        at_start = relaxed.stats()["host_bytes"]
        train(model, optimizer, link, 40)
        summary = model_of(model).hook.watcher.observer.summary
        before, counted = summary.as_record().bytes, relaxed.stats()["host_bytes"] - at_start
        model.detach()
    return before, summary.as_record().bytes, counted


@pytest.mark.parametrize("family", [pytest.param(name, marks=() if name == "local" else SLOW) for name in FAMILIES])
def test_the_summary_has_the_bytes_of_a_short_run_that_ends_early(pool: Pool, family: str) -> None:
    """An asynchronous spec may send at any time, so its bytes are only bounded."""
    before, after, counted = pool.run(bytes_around_detach, 2, FAMILIES[family])[0]
    assert before > 0 and 0 < counted <= after
    assert family == "asynchronous" or before == pytest.approx(counted, rel=0.15)


def test_the_summary_counts_nccls_tree_only_on_two_large_hosts() -> None:
    assert [ReplicaLayout(16, 2, 1, has_nccl).torch_bytes(800) for has_nccl in (True, False)] == [800, 1500]
    assert [ReplicaLayout(2 * hosts, hosts, 1, True).torch_bytes(800) for hosts in (2, 4)] == [1200, 1400]


def bytes_of_shards(rank: int, workers: int, reduce_dtype: Any) -> list[float]:
    """Return the bytes for an element in a step with FSDP2's own all-reduce, and in a step with four_bits."""
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    with simulated_link("aabb", SLOW_LINK) as link:
        module = nn.Sequential(nn.Linear(6, 256, bias=False), nn.Linear(256, 256, bias=False))
        mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=reduce_dtype))
        optimizer, call = loops.sgd(module), as_patched(module)
        plans = train(lambda inputs: call(inputs)[:, :3], optimizer, link, 30)
        assert in_order(plans) == [TORCH, "four_bits"], link.lines
        return [plan.bytes / plan.steps / (262 * 256) for plan in link.summary().plans]


@SLOW
@pytest.mark.parametrize(("reduce_dtype", "size"), [(None, 4), (torch.bfloat16, 2)])
def test_the_summary_counts_all_shards_of_the_host(pool: Pool, reduce_dtype: Any, size: int) -> None:
    assert pool.run(bytes_of_shards, 4, reduce_dtype)[0] == pytest.approx([size, 4 / 8], rel=0.05)
