"""Without a spec, the wrapper chooses its plan while it trains.

The workers are on pretended hosts, and the measured times are replaced. tests/product/test_run_without_spec.py has real
links. Tests that need a certain order of plans also replace the process that predicts them.
"""

from __future__ import annotations

import gc
import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import pytest
import torch
import torch.distributed as dist
from efficiencies import invent_for_shipped_ladder, invented_in_inquiries
from log_lines import logged
from pool import Pool
from pretended_hosts import on_host
from torch import nn
from torch.distributed.algorithms.join import Join
from waiting import repeat_until_all, until

import relaxc
from relaxc.choice.chooser import span_of
from relaxc.choice.observation import SAMPLES, StepTimer
from relaxc.planner import ladder
from relaxc.planner.inquiry import FASTEST_LINK, BestRung, Question, answer
from relaxc.run_environment import UP_TO
from relaxc.training.model.sharded_parameter import local_part

SIZE, MOMENTUM = 96, 0.75
UPDATES = "relax with late_updates { boost = 1 }"
SIGNS = "relax with late_updates { period = 4, compress = 1bit, boost = 1 }"
EXACT_UPDATES = "relax with late_updates { compress = none, boost = 1 }"
ROUNDS = [f"relax with late_rounds {{ late = {late}, period = 4, rate = 1, momentum = 0 }}" for late in (2, 4)]
LATE_RUNG = ladder.shipped().specs.index("late_gradients")
SLOW_LINK = (0.01, 5.0)
"""The seconds of computing and of waiting in a step."""

Times = Callable[[int], tuple[float, float]]


@pytest.fixture(autouse=True)
def _invented_efficiencies(monkeypatch: pytest.MonkeyPatch) -> None:
    invent_for_shipped_ladder(monkeypatch)


def measuring(times: Times) -> AbstractContextManager[Any]:
    """Replace the times of each sample by `times(number of the sample)`."""
    samples = StepTimer.samples
    return patch.object(StepTimer, "samples", lambda timer: [times(n) for n in range(len(samples(timer)))])


@contextmanager
def answering(
    choose: Callable[[Question], BestRung], delay: int = 0, up_to: str | None = "fastest"
) -> Iterator[list[Question]]:
    """Answer each question in this process, after it has been looked at `delay` times. `up_to` is the run's option."""
    questions = []

    class Inquiry:
        def __init__(self, question: Question) -> None:
            self.question, self._looks, self._answer = question, itertools.count(), choose(question)
            questions.append(question)

        @property
        def answer(self) -> BestRung | None:
            return self._answer if next(self._looks) >= delay else None

    with patch("relaxc.choice.chooser.Inquiry", Inquiry), patch.dict(os.environ, {UP_TO: up_to} if up_to else {}):
        yield questions


def built(rung: int, spec: str) -> BestRung:
    return BestRung(rung=rung, name=spec, folder=str(loops.plan(spec).folder))


def in_turn(specs: Sequence[str]) -> Callable[[Question], BestRung]:
    """Return answers that go through the specs, and stay with the last one."""
    return lambda question: built(rung := min(question.rung + 1, len(specs)), specs[rung - 1])


def rung_of_ladder(spec: str) -> Callable[[Question], BestRung]:
    return lambda _question: built(ladder.shipped().specs.index(spec), spec)


def gradient(rank: int, step: int) -> torch.Tensor:
    return torch.randn(SIZE, SIZE, generator=torch.Generator().manual_seed(1000 * step + rank))


def linear_model() -> nn.Linear:
    model = nn.Linear(SIZE, SIZE, bias=False)
    nn.init.zeros_(model.weight)
    return model


def linear_step(model: nn.Module, optimizer: torch.optim.Optimizer, of_weight: torch.Tensor) -> None:
    """Make a step in which the weight has the given gradient."""
    (model(torch.eye(SIZE)) * of_weight.T).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def sharded_if(shards: int, module: nn.Module, workers: int) -> tuple[nn.Module, dict[str, Any]]:
    """Return the module, sharded if `shards` exceeds 1, and the options of its wrapper."""
    if shards == 1:
        return module, {}
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (workers // shards, shards), mesh_dim_names=("replicate", "shard"))
    return fully_shard(nn.Sequential(module), mesh=mesh["shard"]), {"group": mesh["replicate"]}


def go_down(rank: int, workers: int, hosts: str, specs: list[str], shards: int) -> tuple[list[int], float]:
    """Return the steps of the switches, and the error of the final weights, relative to one step."""
    module, options = sharded_if(shards, linear_model(), workers)
    with on_host(hosts, rank), measuring(lambda _: SLOW_LINK), answering(in_turn(specs), delay=rank):
        model = relaxc.DistributedDataParallel(module, check_every=5, **options)
        optimizer = torch.optim.SGD(model.parameters(), lr=1 - MOMENTUM, momentum=MOMENTUM)
        relaxed, plans, switches, wanted = model.relaxed, [model.plan], [], torch.zeros(SIZE, SIZE)
        for step in itertools.count():
            linear_step(model, optimizer, gradient(rank, step))
            wanted -= sum(gradient(other, step) for other in range(workers)) / workers
            if model.plan is not plans[-1]:
                plans.append(model.plan)
                switches.append(step)
            if len(switches) == len(specs):
                break
        for _ in range(50):  # the momentum and the rounds run out
            linear_step(model, optimizer, torch.zeros(SIZE, SIZE))
    assert model.relaxed is relaxed
    assert relaxed.iterations == relaxed.stats()["iterations"] == relaxed.metrics()["iterations"] == step + 51
    model.detach()
    (weight,) = module.parameters()
    weight = weight.full_tensor() if shards > 1 else weight
    return switches, float((weight.detach() - wanted).square().mean().sqrt() * workers**0.5)


SLOW = pytest.mark.slow


@pytest.mark.parametrize(
    ("hosts", "specs", "shards"),
    [
        ("abc", ["late_gradients", EXACT_UPDATES], 1),
        pytest.param("abc", ["bf16", "quickstart", "late_gradients", UPDATES, SIGNS, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("abc", [SIGNS, *ROUNDS, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("ab", ["quickstart", SIGNS, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("aabbcc", ["late_gradients", UPDATES, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("aabb", ["late_gradients", UPDATES, EXACT_UPDATES], 2, marks=SLOW),
    ],
)
def test_all_ranks_switch_at_the_same_steps_and_lose_no_gradient(
    pool: Pool, hosts: str, specs: list[str], shards: int
) -> None:
    results = pool.run(go_down, len(hosts), hosts, specs, shards)
    assert all(result == results[0] for result in results)
    assert results[0][1] < 0.02  # residuals are rounded to bf16


def with_unused_passes(rank: int, workers: int, case: str) -> float:
    """Switch in passes that no step of the model follows. Return the error of the weights, relative to one step."""
    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(["late_gradients", EXACT_UPDATES])):
        model, generated = relaxc.DistributedDataParallel(linear_model()), nn.Parameter(torch.eye(SIZE))
        optimizer = torch.optim.SGD(model.parameters(), lr=1 - MOMENTUM, momentum=MOMENTUM)
        of_generator, wanted = torch.optim.SGD([generated], lr=0.0), torch.zeros(SIZE, SIZE)
        plans = [model.plan]
        for step in itertools.count():
            linear_step(model, optimizer, gradient(rank, step))
            wanted -= sum(gradient(other, step) for other in range(workers)) / workers
            model.requires_grad_(case != "frozen")
            model(generated).sum().backward()
            of_generator.step()
            model.requires_grad_(True).zero_grad()
            plans += [model.plan] if model.plan is not plans[-1] else []
            if len(plans) == 3:
                break
        for _ in range(50):
            linear_step(model, optimizer, torch.zeros(SIZE, SIZE))
    model.detach()
    return float((model.module.weight.detach() - wanted).square().mean().sqrt() * workers**0.5)


@pytest.mark.parametrize("case", ["frozen", "dropped"])
def test_the_critic_of_a_gan_switches_in_the_pass_of_the_generator(pool: Pool, case: str) -> None:
    assert max(pool.run(with_unused_passes, 2, case)) < 0.3  # the first dropped pass of a plan clears its residuals


def with_overflow(rank: int, workers: int) -> float:
    """Let a GradScaler skip the step after each switch. Return the error of the weights, relative to one step."""
    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(["late_gradients", EXACT_UPDATES])):
        model, scaler = relaxc.DistributedDataParallel(linear_model()), torch.amp.GradScaler("cpu")
        optimizer = torch.optim.SGD(model.parameters(), lr=1 - MOMENTUM, momentum=MOMENTUM)
        plans, wanted = [model.plan], torch.zeros(SIZE, SIZE)
        for step in range(100):
            output, factor = model(torch.eye(SIZE)), float(len(plans) < 3)
            if model.plan is not plans[-1]:
                plans.append(model.plan)
                factor = torch.inf if len(plans) == 3 else factor
            if factor == 1:
                wanted -= sum(gradient(other, step) for other in range(workers)) / workers
            scaler.scale((output * gradient(rank, step).T).sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    model.detach()
    assert len(plans) == 3
    return float((model.module.weight.detach() - wanted).square().mean().sqrt() * workers**0.5)


@pytest.mark.slow
def test_an_overflow_after_a_switch_loses_no_earlier_gradient(pool: Pool) -> None:
    assert max(pool.run(with_overflow, 2)) < 0.02


def with_join_before_switch(rank: int, workers: int) -> None:
    for steps in range(2, 6):  # one of these loops ends just before the switch
        with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(["late_gradients"])):
            model = relaxc.DistributedDataParallel(loops.mlp(), timeout=20)
            optimizer = loops.sgd(model)
            for step in range(steps):
                loops.step(model, optimizer, rank, step)
            plan = model.plan
            with Join([model]):
                for step in range(2 * rank):
                    loops.step(model, optimizer, rank, step)
        assert model.plan is plan
        model.detach()


def test_no_worker_switches_within_the_join_of_torch(pool: Pool) -> None:
    pool.run(with_join_before_switch, 2)


def with_slow_workers(rank: int, workers: int, hosts: str, case: str) -> None:
    times: dict[str, Times] = {
        "always the same": lambda _: (1.0, 0.01) if rank == 1 else (0.1, 0.91),
        "in turns": lambda n: (1.0, 0.01) if rank == n % workers else (0.1, 0.91),
        "evaluations": lambda n: (9.0, 3.0) if n % 4 == 3 else (1.0, 0.01),
        "slow link": lambda _: SLOW_LINK,
    }
    with on_host(hosts, rank), measuring(times[case]), answering(in_turn(["bf16"])) as questions, logged() as lines:
        plain, wrapped = loops.mlp(), loops.mlp()
        for model in (nn.parallel.DistributedDataParallel(plain), relaxc.DistributedDataParallel(wrapped)):
            optimizer = loops.sgd(model)
            for step in range(3 * SAMPLES):
                loops.step(model, optimizer, rank, step)
    assert not questions
    assert sum("the run stays with allreduce" in line for line in lines) == (rank == 0)
    loops.same(loops.weights(wrapped), loops.weights(plain))


@pytest.mark.parametrize(
    ("hosts", "case"), [("ab", "always the same"), ("ab", "in turns"), ("ab", "evaluations"), ("aa", "slow link")]
)
def test_slow_workers_pauses_and_a_single_machine_keep_the_bits_of_ddp(pool: Pool, hosts: str, case: str) -> None:
    pool.run(with_slow_workers, 2, hosts, case)


def with_slow_first_step(rank: int, workers: int, waiting: float) -> tuple[int, list[Question]]:
    """Return the step of the switch and the questions. The link stays as slow as the answer predicts."""

    def choose(_question: Question) -> BestRung:
        return msgspec.structs.replace(built(LATE_RUNG, "late_gradients"), slowdown=1 + waiting / 0.01)

    times = measuring(lambda n: (0.01 if n else 0.5, waiting))
    with on_host("ab", rank), times, answering(choose) as questions:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer, plans = loops.sgd(model), []
        for step in range(3 * SAMPLES):
            loops.step(model, optimizer, rank, step)
            plans.append(model.plan)
    return sum(plan is plans[0] for plan in plans), questions


@pytest.mark.parametrize(("waiting", "step"), [(1.0, 4), (60.0, 3)])
def test_one_inquiry_without_the_first_step_leads_to_an_early_switch(pool: Pool, waiting: float, step: int) -> None:
    for switch, questions in pool.run(with_slow_first_step, 2, waiting):
        assert switch == step
        assert [(question.computing, question.waiting) for question in questions] == [(0.01, waiting)]


def with_useless_link(rank: int, workers: int) -> list[str]:
    def choose(question: Question) -> BestRung:
        return msgspec.structs.replace(
            answer(question), rung=LATE_RUNG, folder=built(LATE_RUNG, "late_gradients").folder
        )

    with on_host("ab", rank), measuring(lambda _: (0.01, 500.0)), answering(choose), logged() as lines:
        model = relaxc.DistributedDataParallel(linear_model())
        optimizer, first = loops.sgd(model), model.plan
        until(lambda: linear_step(model, optimizer, gradient(rank, 0)) or model.plan is not first)
    return lines


@pytest.mark.slow
def test_the_log_says_if_one_machine_alone_would_be_faster(pool: Pool) -> None:
    assert any("One machine alone would probably reach a loss sooner" in x for x in pool.run(with_useless_link, 2)[0])


class KeepsCopy(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step()
        for parameter, state in self.state.items():
            state["master"] = parameter.detach().clone()


def with_habit(rank: int, workers: int, habit: str) -> Question:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(["allreduce"]), delay=99) as questions:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = {
            "zero": lambda: ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW),
            "lbfgs": lambda: torch.optim.LBFGS(model.parameters(), max_iter=3),
            "copy": lambda: KeepsCopy(model.parameters(), momentum=0.9),
            "no momentum": lambda: torch.optim.SGD(model.parameters()),
        }.get(habit, lambda: loops.sgd(model))()

        def closure() -> float:
            optimizer.zero_grad()
            loops.backward(model, rank, 0)
            dist.barrier()  # a script may reduce its loss here
            return 1.0

        for _ in range(5):
            if habit in ("lbfgs", "closure"):
                optimizer.step(closure)
                continue
            closure()
            for parameter in model.parameters() if habit == "noise" else ():
                parameter.data.add_(0.01)
            optimizer.step()
    return questions[-1]


@pytest.mark.parametrize("habit", ["zero", "lbfgs", "copy", "noise", "closure", "no momentum"])
def test_a_script_gets_only_plans_that_it_can_bear(pool: Pool, habit: str) -> None:
    question, other = pool.run(with_habit, 2, habit)
    assert question == other
    assert question.allows_programs == (habit in ("closure", "no momentum"))
    assert question.has_momentum == (habit not in ("lbfgs", "no momentum"))
    if habit == "zero":
        assert answer(question).name == "quickstart"


def with_early_overflows(rank: int, workers: int) -> str:
    def choose(question: Question) -> BestRung:
        return built(LATE_RUNG, "late_gradients") if question.allows_programs else built(0, "allreduce")

    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(choose):
        model, scaler = relaxc.DistributedDataParallel(loops.mlp()), torch.amp.GradScaler("cpu")
        optimizer = KeepsCopy(model.parameters(), momentum=0.9)
        for step in range(2 * SAMPLES):
            optimizer.zero_grad()
            scaler.scale(loops.loss(model, loops.batch(rank, step)) * (torch.inf if step < SAMPLES else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
    return model.plan.manifest.spec


def test_steps_that_a_scaler_skips_show_no_habits(pool: Pool) -> None:
    assert pool.run(with_early_overflows, 2)[0].startswith("allreduce")


def with_memory(rank: int, workers: int, available: int) -> Question:
    free = patch("relaxc.training.setup.memory_check.available_bytes", lambda: available if rank else 1 << 40)
    with on_host("ab", rank), free, measuring(lambda _: SLOW_LINK), answering(in_turn(["allreduce"]), 99) as questions:
        model = relaxc.DistributedDataParallel(linear_model())
        optimizer = loops.sgd(model)
        for step in range(3):
            linear_step(model, optimizer, gradient(rank, step))
    return questions[0]


@pytest.mark.slow
def test_a_plan_must_fit_into_the_memory_of_each_worker(pool: Pool) -> None:
    tight, ample = (answer(pool.run(with_memory, 2, available)[0]) for available in (0, 1 << 30))
    assert tight.rung < ladder.shipped().specs.index("late_gradients") < ample.rung


@pytest.mark.slow
def test_the_round_trips_of_an_all_reduce_are_not_taken_for_a_low_rate(pool: Pool) -> None:
    question = pool.run(with_memory, 2, 1 << 30)[0]
    assert answer(question).rate < FASTEST_LINK
    assert answer(msgspec.structs.replace(question, latency=0.1, waiting=0.3)).rate == FASTEST_LINK


def with_real_inquiries(rank: int, workers: int) -> tuple[str, list[str]]:
    """Train until the log names a choice."""
    with on_host("ab", rank), measuring(lambda _: (0.1, 1.0)), invented_in_inquiries(), logged() as lines:
        model = relaxc.DistributedDataParallel(linear_model(), up_to="fastest")
        model.module.register_parameter("without_optimizer", nn.Parameter(torch.ones(2)))
        optimizer, first = torch.optim.AdamW([model.module.weight]), model.plan
        model.attach()

        def is_settled() -> bool:
            linear_step(model, optimizer, gradient(rank, 0))
            found = torch.tensor(sum("repeats this choice" in line for line in lines))
            dist.all_reduce(found)
            return bool(found)

        until(is_settled)
    return "allreduce" if model.plan is first else model.plan.manifest.spec, lines


@pytest.mark.slow
def test_a_rung_that_attach_would_refuse_is_ruled_out(pool: Pool) -> None:
    (spec, lines), _ = pool.run(with_real_inquiries, 2)
    assert any("is ruled out: parameter without_optimizer is in no optimizer" in line for line in lines), lines
    assert spec.startswith("quickstart") and any("`--spec quickstart` repeats" in line for line in lines)


def build_real_answer(question: Question) -> BestRung:
    best = answer(question)
    return msgspec.structs.replace(best, folder=str(loops.plan(ladder.shipped().specs[best.rung]).folder))


def with_limit(rank: int, workers: int, limits: list[str | None]) -> tuple[str, list[str]]:
    """Train on a link that gets slower after the switch, so that the run asks again. Return the plan and the log."""
    waits = [1.0]
    times = measuring(lambda _: (0.05, waits[-1]))
    with on_host("ab", rank), times, answering(build_real_answer, up_to=None) as questions, logged() as lines:
        model = relaxc.DistributedDataParallel(linear_model(), up_to=limits[rank])
        optimizer = loops.sgd(model)
        for step in range(5 * SAMPLES):
            linear_step(model, optimizer, gradient(rank, step))
            waits.append(1.0 if step < 2 * SAMPLES else 10.0)
    assert questions[-1].waiting == 10.0
    model.detach()
    return model.plan.manifest.spec.removesuffix(".relax"), lines


@pytest.mark.parametrize(
    ("limits", "last"),
    [
        ([None, None], "quickstart"),
        pytest.param(["allreduce", "allreduce"], "allreduce", marks=SLOW),
        pytest.param(["bf16", "bf16"], "bf16", marks=SLOW),
        pytest.param([None, "late_updates"], "quickstart", marks=SLOW),
        pytest.param(["fastest", "bf16"], "bf16", marks=SLOW),
    ],
)
def test_a_run_stays_within_its_limit_and_offers_a_faster_rung_once(pool: Pool, limits: list, last: str) -> None:
    (plan, lines), (other_plan, _) = pool.run(with_limit, 2, limits)
    assert plan == other_plan == last
    assert sum("different values of --up-to" in line for line in lines) == (limits[0] != limits[1])
    assert sum(line.startswith("`--up-to late_") for line in lines) == 1, lines
    if last == "quickstart":
        (switch,) = (line for line in lines if "switches" in line)
        assert switch.startswith("the run switches to quickstart: gradients are sent in 4 bits.")
        assert "is predicted to take" in switch and "efficiency" not in switch


def with_option_and_argument(rank: int, workers: int, option: str, argument: str | None, shards: int) -> int:
    module, options = sharded_if(shards, linear_model(), workers)
    hosts = "a" * shards + "b" * shards
    with on_host(hosts, rank), measuring(lambda _: SLOW_LINK), answering(in_turn(["bf16"]), 99, option) as questions:
        model = relaxc.DistributedDataParallel(module, up_to=argument, **options)
        optimizer = loops.sgd(model)
        for step in range(3):
            linear_step(model, optimizer, gradient(rank, step))
    model.detach()
    return questions[0].limit


@pytest.mark.parametrize(
    ("option", "argument", "shards"),
    [("bf16", "fastest", 1), ("fastest", "bf16", 1), pytest.param("bf16", None, 2, marks=SLOW)],
)
def test_the_lower_limit_of_the_command_and_the_script_holds(
    pool: Pool, option: str, argument: str | None, shards: int
) -> None:
    limits = pool.run(with_option_and_argument, 2 * shards, option, argument, shards)
    assert set(limits) == {ladder.shipped().limit("bf16")}


def test_the_wrapper_refuses_a_wrong_limit() -> None:
    wrap = partial(relaxc.DistributedDataParallel, nn.Linear(4, 2))
    assert "did you mean fastest?" in loops.refused("RX0457", lambda: wrap(up_to="fast"))
    assert "pass only one of them" in loops.refused("RX0457", lambda: wrap(spec="allreduce", up_to="fastest"))


def with_different_optimizers(rank: int, workers: int) -> str:
    model = relaxc.DistributedDataParallel(loops.mlp())
    optimizer = loops.sgd(model)
    for parameter in model.parameters():
        optimizer.state[parameter]["momentum_buffer"] = torch.full_like(parameter, rank)
    return loops.refused("RX0601", lambda: loops.step(model, optimizer, rank, 0))


def test_different_optimizer_states_lead_to_no_local_steps_without_the_option(pool: Pool) -> None:
    assert all("--up-to late_updates" in error for error in pool.run(with_different_optimizers, 2))


def with_failed_switch(rank: int, workers: int, hosts: str, old: str, failing: str, shards: int) -> list[str]:
    """Let a function fail on the last rank in the switch from `old`. The run must go on as if it had not tried."""

    def choose(question: Question) -> BestRung:
        is_due = tries and question.rung == 1 and not question.ruled_out
        return built(2, UPDATES) if is_due else built(1, old)

    found, error = [], torch.OutOfMemoryError("CUDA out of memory")
    for tries in (False, True):  # noqa: B007 - `choose` reads it
        module, options = sharded_if(shards, linear_model(), workers)
        with on_host(hosts, rank), measuring(lambda _: SLOW_LINK), answering(choose), logged() as lines:
            model = relaxc.DistributedDataParallel(module, **options)
            optimizer, first = loops.sgd(model), model.plan
            for step in range(12 * SAMPLES):
                fails = model.plan is not first and rank == workers - 1
                with patch(f"relaxc.training.setup.{failing}", side_effect=error) if fails else nullcontext():
                    linear_step(model, optimizer, gradient(rank, step))
        assert model.plan.manifest.hash == loops.plan(old).manifest.hash
        model.detach()
        found.append([local_part(weight).detach().clone() for weight in module.parameters()])
    loops.same(*found)
    return lines


@pytest.mark.parametrize(
    ("hosts", "old", "failing", "shards"),
    [
        ("ab", "late_gradients", "steps.make_programs", 1),
        pytest.param("ab", "quickstart", "consistency.transport_vote", 1, marks=SLOW),
        pytest.param("abc", ROUNDS[0], "binding.make_memory", 1, marks=SLOW),
        pytest.param("aabb", SIGNS, "steps.gloo_channels", 1, marks=SLOW),
        pytest.param("aabb", "quickstart", "steps.make_reducer", 1, marks=SLOW),
        pytest.param("aabb", "quickstart", "hosts.make_groups", 1, marks=SLOW),
        pytest.param("aabb", "quickstart", "steps.make_reducer", 2, marks=SLOW),
    ],
)
def test_a_switch_that_fails_on_one_worker_leaves_all_on_the_old_plan(
    pool: Pool, hosts: str, old: str, failing: str, shards: int
) -> None:
    lines = pool.run(with_failed_switch, len(hosts), hosts, old, failing, shards)[0]
    (line,) = (line for line in lines if "is ruled out" in line)
    assert line.startswith(f"the run stays with {old}, and") and line.endswith("OutOfMemoryError: CUDA out of memory")
    assert sum("switches to" in line for line in lines) == 1


def with_failed_build(rank: int, workers: int) -> list[str]:
    def choose(question: Question) -> BestRung:
        if question.ruled_out:
            return built(2, "late_gradients")
        return BestRung(rung=1, name="bf16", error="its kernels can't be built") if rank else built(1, "allreduce")

    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(choose), logged() as lines:
        model = relaxc.DistributedDataParallel(loops.mlp())
        train_until_switch(model, loops.sgd(model), rank)
    assert model.plan.manifest.spec.startswith("late_gradients")
    return lines


def test_a_build_that_fails_on_one_worker_rules_its_rung_out_on_all(pool: Pool) -> None:
    assert "bf16 is ruled out: its kernels can't be built" in pool.run(with_failed_build, 2)[1]


def train_until_switch(model: relaxc.DistributedDataParallel, optimizer: torch.optim.Optimizer, rank: int) -> None:
    first, steps = model.plan, itertools.count()
    until(lambda: loops.step(model, optimizer, rank, next(steps)) or model.plan is not first)


def between_rounds(rank: int, workers: int) -> None:
    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(ROUNDS)):
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)
        for _ in ROUNDS:
            train_until_switch(model, optimizer, rank)
        state = model.relaxed.state_dict()
    assert state[f"state/velocity/0.weight/rank{rank}"].any()
    assert state[f"control/0.weight/number/rounds/rank{rank}"] > 0


@pytest.mark.slow
def test_a_switch_keeps_the_outer_momentum(pool: Pool) -> None:
    pool.run(between_rounds, 2)


def resumed(rank: int, workers: int, hosts: str, way: str, folder: Path) -> None:
    def start(up_to: str = "fastest") -> tuple[relaxc.DistributedDataParallel, torch.optim.Optimizer]:
        model = relaxc.DistributedDataParallel(loops.mlp(), up_to=up_to)
        return model, torch.optim.AdamW(model.parameters(), lr=0.01)

    def train_on() -> list[torch.Tensor]:
        specs.clear()
        for step in range(5):
            loops.step(model, optimizer, rank, step)
            specs.append(model.plan.manifest.spec)
        return loops.weights(model)

    specs: list[str] = []
    with on_host(hosts, rank), measuring(lambda _: SLOW_LINK), answering(rung_of_ladder("late_updates")):
        model, optimizer = start()
        train_until_switch(model, optimizer, rank)
        train_on()
        torch.save([model.state_dict(), optimizer.state_dict(), model.relaxed.state_dict()], folder / f"{rank}.pt")
        wanted, saved = train_on(), torch.load(folder / f"{rank}.pt")
        model.detach()

        model, optimizer = start("allreduce" if way == "beyond the limit" else "fastest")
        relaxed = model.attach() if way in ("state_dict", "after attach") else None
        if way in ("rank 0", "beyond the limit"):
            torch.distributed.barrier()
            saved = torch.load(folder / "0.pt")
        model.load_state_dict(saved[0])
        if way in ("state_dict", "no entry"):
            del saved[1]["relaxc"]
        optimizer.load_state_dict(saved[1])
        if way == "state_dict":
            relaxed.load_state_dict(saved[2])
        found = train_on()
        assert specs[0].startswith("allreduce" if way == "beyond the limit" else "late_updates")
    if way in ("rank 0", "no entry", "beyond the limit"):
        loops.close(found, wanted, 0.1)
    else:
        loops.same(found, wanted)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "way"),
    [
        ("aabb", "each rank"),
        ("aabb", "rank 0"),
        ("ab", "after attach"),
        ("ab", "state_dict"),
        ("ab", "no entry"),
        ("ab", "beyond the limit"),
    ],
)
def test_a_resumed_run_goes_on_with_its_choice(pool: Pool, hosts: str, way: str, tmp_path: Path) -> None:
    pool.run(resumed, len(hosts), hosts, way, tmp_path)


def with_later_changes(rank: int, workers: int) -> None:
    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(rung_of_ladder("late_gradients")):
        model = relaxc.DistributedDataParallel(loops.mlp())
        train_until_switch(model, loops.sgd(model), rank)
        for optimizer, spec in ((torch.optim.AdamW, "late_gradients"), (torch.optim.SGD, "allreduce")):
            loops.step(model, optimizer(model.parameters()), rank, 0)
            assert model.plan.manifest.spec.startswith(spec)
        optimizer = loops.sgd(model)
        for _ in range(2):
            with model.join():
                for step in range(SAMPLES * (1 + rank)):
                    loops.step(model, optimizer, rank, step)
        assert model.plan.manifest.spec.startswith("allreduce")


def test_an_optimizer_without_momentum_ends_the_delay_and_join_ends_the_choice(pool: Pool) -> None:
    pool.run(with_later_changes, 2)


def compiled_and_scaled(rank: int, workers: int) -> list[list[torch.Tensor]]:
    found = []
    for is_plain in (True, False):
        with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(["late_gradients", UPDATES])):
            wrapper = relaxc.DistributedDataParallel(loops.mlp())
            model = wrapper if is_plain else torch.compile(wrapper, backend="eager")
            optimizer, scaler = loops.sgd(model), torch.amp.GradScaler("cpu", enabled=not is_plain)
            for step in range(20):
                optimizer.zero_grad()
                scaler.scale(loops.loss(model, loops.batch(rank, step))).backward()
                scaler.step(optimizer)
                scaler.update()
        assert not wrapper.plan.manifest.keeps_replicas_equal
        found.append(loops.weights(wrapper))
    return found


@pytest.mark.slow
def test_torch_compile_and_a_loss_scale_change_nothing_in_a_switch(pool: Pool) -> None:
    loops.close(*pool.run(compiled_and_scaled, 2)[0])


def with_membership(rank: int, workers: int) -> str:
    model = relaxc.DistributedDataParallel(loops.mlp(), membership=object())
    return loops.refused("RX0457", lambda: model.attach(loops.sgd(model)))


def test_a_membership_needs_a_spec(pool: Pool) -> None:
    assert "can't choose its plan" in pool.run(with_membership, 1)[0]


def train_in_pairs(rank: int, _workers: int) -> list[str]:
    pairs = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])]
    with on_host("aabb", rank), measuring(lambda _: SLOW_LINK), answering(in_turn([UPDATES])), logged() as lines:
        model = relaxc.DistributedDataParallel(linear_model(), process_group=pairs[rank % 2])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(SAMPLES + 2):
            linear_step(model, optimizer, gradient(rank, step))
    assert model.plan.manifest.spec == "allreduce.relax"
    model.detach()
    return lines


def test_groups_that_may_share_weights_do_not_choose_alone(pool: Pool) -> None:
    assert any("the model's group lacks some ranks" in line for line in pool.run(train_in_pairs, 4)[0])


def with_other_answers(rank: int, workers: int, differing: str) -> list[str]:
    """Return the plan of each step. The answers differ, as they may after traces of batches of different lengths."""

    def choose(question: Question) -> BestRung:
        if differing == "rung" and rank and LATE_RUNG + 1 not in question.ruled_out:
            return built(LATE_RUNG + 1, EXACT_UPDATES)
        slowdown = 1.5 if differing == "step" and rank else 2
        return msgspec.structs.replace(built(LATE_RUNG, "late_gradients"), slowdown=slowdown)

    with on_host("ab", rank), measuring(lambda _: (0.01, 0.01)), answering(choose):
        model = relaxc.DistributedDataParallel(loops.mlp(), timeout=20)
        optimizer, plans = loops.sgd(model), []
        for step in range(6 * SAMPLES):
            loops.step(model, optimizer, rank, step)
            plans.append(model.plan.manifest.spec)
    model.detach()
    return plans


@pytest.mark.parametrize("differing", ["rung", "step"])
def test_ranks_with_different_predictions_decide_alike(pool: Pool, differing: str) -> None:
    plans, others = pool.run(with_other_answers, 2, differing)
    assert plans == others and plans[-1].startswith("late_gradients")


def with_late_last_step(rank: int, workers: int) -> None:
    """As in nanoGPT, rank 0 evaluates alone before the last step. Rank 1 makes this step meanwhile, and ends."""
    with on_host("ab", rank):
        model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.plan(EXACT_UPDATES))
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


def in_usual_loop(rank: int, workers: int, loop: str) -> tuple[list[float], float]:
    """Go through two switches. Return the passes in the questions, and the error of the weights."""
    specs, count = ["late_gradients", EXACT_UPDATES], 2 if loop == "two models" else 1
    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), answering(in_turn(specs)) as questions:
        models = [relaxc.DistributedDataParallel(linear_model()) for _ in range(count)]
        optimizers = [torch.optim.SGD(model.parameters(), lr=1 - MOMENTUM, momentum=MOMENTUM) for model in models]

        def passes(of_weight: torch.Tensor) -> None:
            for number in reversed(range(3 if loop in ("no_sync", "accumulation") else 1)):
                with models[0].no_sync() if number and loop == "no_sync" else nullcontext():
                    share = (1.0, 0.5, -0.5)[number]
                    sum((model(torch.eye(SIZE)) * of_weight.T).sum() * share for model in models).backward()

        for step in range(90):
            closure = partial(passes, gradient(rank, step) * (step < 40))
            if loop != "closure":
                closure()
            for optimizer in optimizers:
                optimizer.step(closure if loop == "closure" else None)
                optimizer.zero_grad()
            if loop == "evaluation" and rank == 0:
                models[0].eval()(torch.eye(SIZE))
                models[0].train().state_dict()
            assert step != 39 or not any(model.plan.manifest.keeps_replicas_equal for model in models)
    wanted = -sum(gradient(other, step) for other in range(workers) for step in range(40)) / workers
    for model in models:
        model.detach()
    error = max(float((model.module.weight.detach() - wanted).square().mean().sqrt()) for model in models)
    return [question.passes for question in questions], error * workers**0.5


@pytest.mark.parametrize(
    "loop", ["no_sync", *(pytest.param(x, marks=SLOW) for x in ("accumulation", "closure", "evaluation", "two models"))]
)
def test_usual_loops_lose_no_gradient_in_a_switch(pool: Pool, loop: str) -> None:
    for passes, error in pool.run(in_usual_loop, 2, loop):
        assert error < 0.02
        assert set(passes) == {3 if loop == "no_sync" else 1}


def with_process(rank: int, workers: int, program: str, folder: Path) -> list[str]:
    """Train while the process of each inquiry writes its id to a file, and then runs `program`."""
    file = folder / str(rank)
    first = f"import os, time; os.symlink(str(os.getpid()), {str(file)!r}); "
    replaced = patch("relaxc.planner.inquiry.PROGRAM", first + program)
    with on_host("ab", rank), measuring(lambda _: SLOW_LINK), replaced, logged() as lines:
        model = relaxc.DistributedDataParallel(loops.mlp())
        step = partial(loops.step, model, loops.sgd(model), rank, 0)
        repeat_until_all(step, lambda: file.is_symlink() if "sleep" in program else "no plan" in str(lines))
        for _ in range(SAMPLES):
            step()
    assert model.plan.manifest.spec == "allreduce.relax"
    model.detach()
    assert not Path("/proc", file.readlink()).exists()
    return lines


def test_no_step_waits_for_an_inquiry_and_its_process_ends_with_the_run(pool: Pool, tmp_path: Path) -> None:
    pool.run(with_process, 2, "time.sleep(3600)", tmp_path)


@pytest.mark.slow
def test_a_run_goes_on_if_its_inquiry_crashes(pool: Pool, tmp_path: Path) -> None:
    lines = pool.run(with_process, 2, "1 / 0", tmp_path)[0]
    assert "the run stays with allreduce, since no plan could be chosen: ZeroDivisionError: division by zero" in lines


def test_a_first_plan_that_fails_to_compile_causes_no_second_error() -> None:
    with patch("sys.unraisablehook") as report, patch("relaxc.compile", side_effect=PermissionError):
        with pytest.raises(PermissionError):
            relaxc.DistributedDataParallel(nn.Linear(4, 2))
        gc.collect()
    assert [call.args[0].exc_value for call in report.call_args_list] == []
