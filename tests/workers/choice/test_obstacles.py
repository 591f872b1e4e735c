"""A script gets only the plans that can train it, and that its user allows. The log says why."""

from __future__ import annotations

import gc
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from choosing import SLOW, SLOW_LINK, count, in_order, rung_of, rungs_of, train
from pool import Pool
from relaxc.choice.habits import ScriptHabit
from simulated_link import only, simulated_link
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

import relaxc
from relaxc.choice import search


class WithSparseGradients(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers, self.table = loops.mlp(), nn.Embedding(2, 3, sparse=True)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers(inputs) + self.table((inputs[:, 0] > 0).long())


def clipping_hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    bucket.buffer().clamp_(-0.1, 0.1)
    return default_hooks.allreduce_hook(state, bucket)


clipping_hook.__annotations__ = {}  # DDP refuses annotations that are strings.


def wrapped_with(obstacle: str, wrap: Callable[..., Any], group: Any) -> Any:
    module = WithSparseGradients() if obstacle == "sparse" else loops.mlp()
    if obstacle == "ignore":
        wrap._set_params_and_buffers_to_ignore_for_model(module, ["0.bias"])
    model = wrap(module, process_group=group)
    if obstacle == "clipping_hook":
        model.register_comm_hook(None, clipping_hook)
    return model


def with_obstacle(rank: int, workers: int, obstacle: str) -> list[str]:
    group = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])][rank % 2] if workers == 4 else None
    with simulated_link("aabb" if workers == 4 else "ab", SLOW_LINK, "fastest") as link:
        wrappers = (nn.parallel.DistributedDataParallel, relaxc.DistributedDataParallel)
        plain, model = (wrapped_with(obstacle, wrap, group) for wrap in wrappers)
        for each in (plain, model):
            train(each, torch.optim.SGD(each.parameters(), lr=0.1), link, 12)
    assert not model.is_attached and not link.questions
    loops.same(loops.weights(model), loops.weights(plain))
    return link.lines


@pytest.mark.parametrize(
    ("obstacle", "workers"),
    [
        ("sparse", 2),
        ("ignore", 2),
        ("clipping_hook", 2),
        ("only one replica", 1),
        pytest.param("group lacks some ranks", 4, marks=SLOW),
    ],
)
def test_a_script_that_no_plan_can_train_stays_with_torch(pool: Pool, obstacle: str, workers: int) -> None:
    (line,) = pool.run(with_obstacle, workers, obstacle)[0]
    assert line.startswith("the run stays with torch's DDP, since") and obstacle in line


def with_mixed_precision(rank: int, workers: int) -> list[str]:
    """DDP's mixed precision needs the streams of an accelerator, so the test only begins a pass."""
    with simulated_link("ab", SLOW_LINK) as link:
        config = nn.parallel.distributed._MixedPrecision(*[torch.float32] * 3)
        model = relaxc.DistributedDataParallel(loops.mlp(), mixed_precision=config)
        assert model.mixed_precision is config
        with patch.dict("relaxc.ddp.wrapper._TORCH", forward=lambda *_: None):
            model(torch.ones(6))
    return link.lines


def test_the_argument_mixed_precision_reaches_torch(pool: Pool) -> None:
    (line,) = pool.run(with_mixed_precision, 2)[0]
    assert line.startswith("the run stays with torch's DDP, since") and "mixed_precision" in line


class KeepsCopy(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step()
        for parameter, state in self.state.items():
            state["master"] = parameter.detach().clone()


def with_habit(rank: int, workers: int, case: str, name: str, habit: ScriptHabit | None) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    with simulated_link("ab", SLOW_LINK, "fastest", wanted=only(name)) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = {
            "zero": lambda: ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW),
            "lbfgs": lambda: torch.optim.LBFGS(model.parameters(), lr=0.01, max_iter=3),
            "copy": lambda: KeepsCopy(model.parameters(), momentum=0.9),
            "no momentum": lambda: torch.optim.SGD(model.parameters()),
        }.get(case, lambda: loops.sgd(model))()

        def closure() -> float:
            optimizer.zero_grad()
            loops.backward(model, rank, 0)
            dist.barrier()  # a script may reduce its loss here
            return 1.0

        def make_step(step: int) -> None:
            if case == "targets" or (case == "evaluations" and step % 4 == 0):
                with torch.no_grad():
                    model(loops.batch(rank, step)[0])
            if case in ("lbfgs", "closure"):
                optimizer.step(closure)
                return
            closure()
            for parameter in model.parameters() if case == "noise" else ():
                parameter.data.add_(0.01)
            optimizer.step()

        rungs = rungs_of(make_step, link, 14)
    assert in_order(rungs) == ["allreduce"] + [name] * (habit is None), link.lines
    assert count(f"are ruled out, since {habit or ''}", link) == (habit is not None), link.lines


@pytest.mark.parametrize(
    ("case", "name", "habit"),
    [
        pytest.param("zero", "late_gradients", ScriptHabit.COMMUNICATES, marks=SLOW),
        pytest.param("lbfgs", "late_gradients", ScriptHabit.SEVERAL_CLOSURES, marks=SLOW),
        pytest.param("copy", "late_gradients", ScriptHabit.MASTER_WEIGHTS, marks=SLOW),
        pytest.param("noise", "late_gradients", ScriptHabit.CHANGES_WEIGHTS, marks=SLOW),
        pytest.param("no momentum", "late_gradients", ScriptHabit.NO_MOMENTUM, marks=SLOW),
        ("targets", "late_gradients", ScriptHabit.PASS_WITHOUT_GRADIENTS),
        pytest.param("targets", "late_updates", ScriptHabit.PASS_WITHOUT_GRADIENTS, marks=SLOW),
        pytest.param("evaluations", "late_updates", None, marks=SLOW),
        pytest.param("closure", "late_gradients", None, marks=SLOW),
        pytest.param("zero", "four_bits", None, marks=SLOW),
    ],
)
def test_a_script_gets_only_plans_that_suit_its_habits(pool: Pool, case: str, name: str, habit: Any) -> None:
    pool.run(with_habit, 2, case, name, habit)


def with_fewer_bits(rank: int, workers: int, hosts: str, up_to: str | None, name: str) -> None:
    with simulated_link(hosts, 10 * SLOW_LINK, up_to, efficiencies={name: 0.95}) as link:
        model = relaxc.DistributedDataParallel(loops.mlp(width=512))
        optimizer = KeepsCopy(model.parameters(), momentum=0.9)
        for epoch in range(5):
            with model.join():
                train(model, optimizer, link, 10, first=10 * epoch)
        assert [plan.plan for plan in link.account().plans] == ["torch's DDP", name], link.lines
        assert (link.account().further_steps is None) == (up_to is None)


@pytest.mark.parametrize(
    ("hosts", "up_to", "name"),
    [
        ("ab", "fastest", "two_bits"),
        pytest.param("aa", "fastest", "two_bits", marks=SLOW),
        pytest.param("ab", None, "three_bits", marks=SLOW),
    ],
)
def test_no_habit_rules_out_a_rung_that_changes_only_the_precision(
    pool: Pool, hosts: str, up_to: str | None, name: str
) -> None:
    pool.run(with_fewer_bits, 2, hosts, up_to, name)


def with_early_overflows(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK, "fastest", wanted=only("late_gradients")) as link:
        model, scaler = relaxc.DistributedDataParallel(loops.mlp()), torch.amp.GradScaler("cpu")
        optimizer = KeepsCopy(model.parameters(), momentum=0.9)
        for step in range(20):
            optimizer.zero_grad()
            scaler.scale(loops.loss(model, loops.batch(rank, step)) * (torch.inf if step < 8 else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            assert not model.is_attached
    assert count(ScriptHabit.MASTER_WEIGHTS, link), link.lines


@SLOW
def test_steps_that_a_scaler_skips_hide_no_habit(pool: Pool) -> None:
    pool.run(with_early_overflows, 2)


def with_new_optimizers(rank: int, workers: int) -> None:
    with simulated_link("ab", SLOW_LINK, "fastest", wanted=only("late_gradients")) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        train(model, loops.sgd(model), link, 16)
        for optimizer, name in ((torch.optim.AdamW, "late_gradients"), (torch.optim.SGD, "allreduce")):
            train(model, optimizer(model.parameters()), link, 20)
            assert rung_of(model) == link.rung == name, link.lines


@SLOW
def test_an_optimizer_without_momentum_ends_the_delay(pool: Pool) -> None:
    pool.run(with_new_optimizers, 2)


def with_little_memory(rank: int, workers: int) -> None:
    free = patch("relaxc.training.setup.memory_check.available_bytes", lambda: 0 if rank else 1 << 40)
    with simulated_link("ab", SLOW_LINK, "fastest", wanted=only("late_updates")) as link, free:
        model = relaxc.DistributedDataParallel(loops.mlp())
        assert set(train(model, loops.sgd(model), link, 12)) == {"allreduce"}
    assert rank or [question.spare_memory for question in link.questions] == [0]


@SLOW
def test_a_plan_must_fit_into_the_memory_of_each_worker(pool: Pool) -> None:
    pool.run(with_little_memory, 2)


def with_refused_rung(rank: int, workers: int, cause: str) -> list[str]:
    errors = {"late_updates": "no space left"} if rank and cause == "build" else {}
    with simulated_link("ab", 10.0, "fastest", wanted=only("four_bits", "late_updates"), build_errors=errors) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        trained = model.module[2:] if cause == "attach" else model
        rungs = train(model, loops.sgd(trained), link, 24)
    assert in_order(rungs) == ["allreduce", "four_bits"], link.lines
    return link.lines


@pytest.mark.parametrize(
    ("cause", "reason"), [("build", "no space left"), pytest.param("attach", "is in no optimizer", marks=SLOW)]
)
def test_a_rung_that_one_worker_cannot_take_is_ruled_out_on_all(pool: Pool, cause: str, reason: str) -> None:
    (line,) = (line for line in pool.run(with_refused_rung, 2, cause)[0] if "is ruled out" in line)
    assert line.startswith("late_updates is ruled out") and reason in line


def with_planner(rank: int, workers: int, error: str) -> list[str]:
    inquiry = SimpleNamespace(result=None, error=error)
    with simulated_link("ab", SLOW_LINK) as link, patch.object(search, "ask", return_value=inquiry):
        model = relaxc.DistributedDataParallel(loops.mlp())
        assert set(train(model, loops.sgd(model), link, 12)) == {"allreduce"}
    return link.lines


def test_the_run_goes_on_while_the_planner_works_and_if_it_crashes(pool: Pool) -> None:
    assert pool.run(with_planner, 2, "")[0] == []
    assert pool.run(with_planner, 2, "boom")[0] == [
        "the run stays with torch's DDP, since the planner has failed: boom"
    ]


def with_limit(rank: int, workers: int, option: str | None, arguments: list[str | None], last: str) -> None:
    """Train on a link that gets slower after the switch, so that the run could ask again."""
    with simulated_link("ab", SLOW_LINK, option) as link:
        model = relaxc.DistributedDataParallel(loops.mlp(width=512), up_to=arguments[rank])
        optimizer, rungs = loops.sgd(model), []
        for link.wait in (2 * SLOW_LINK, 20 * SLOW_LINK):
            rungs += train(model, optimizer, link, 20)
    assert in_order(rungs) == in_order(["allreduce", last]), link.lines
    assert count("different values of --up-to", link) == (arguments[0] != arguments[1])
    assert count("` allows a faster plan", link) == 1, link.lines
    if last == "four_bits":
        assert count("the run switches to four_bits for a trial: gradients are sent in 4 bits.", link) == 1
        assert count("`--spec four_bits` repeats this choice", link) == 1


@pytest.mark.parametrize(
    ("option", "arguments", "last"),
    [
        (None, [None, None], "four_bits"),
        pytest.param("allreduce", ["fastest", "fastest"], "allreduce", marks=SLOW),
        pytest.param("fastest", ["bf16", "bf16"], "bf16", marks=SLOW),
        pytest.param(None, [None, "late_updates"], "four_bits", marks=SLOW),
        pytest.param(None, ["fastest", "bf16"], "bf16", marks=SLOW),
    ],
)
def test_a_run_stays_within_the_lowest_limit_and_offers_a_faster_rung_once(
    pool: Pool, option: str | None, arguments: list, last: str
) -> None:
    pool.run(with_limit, 2, option, arguments, last)


def test_the_wrapper_refuses_a_wrong_limit_and_a_membership_without_a_spec() -> None:
    wrap = partial(relaxc.DistributedDataParallel, nn.Linear(4, 2))
    with patch("sys.unraisablehook") as report:
        assert "did you mean fastest?" in loops.refused("RX0457", lambda: wrap(up_to="fast"))
        assert "pass only one of them" in loops.refused("RX0457", lambda: wrap(spec="allreduce", up_to="fastest"))
        assert "can't choose its plan" in loops.refused("RX0457", lambda: wrap(membership=object()))
        gc.collect()
    assert not report.called, "a wrapper that is only half built has raised a second error"
