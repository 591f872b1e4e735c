"""A switch to a later rung loses no gradient. The gradients don't depend on the weights, so their sum is the oracle."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import loops
import pytest
import torch
from choosing import SLOW, going_through, in_order, reach, rung_of, rungs_of, train, with_two_replicas
from pool import Pool
from torch import nn

import relaxc

SIZE, MOMENTUM = 96, 0.75
UPDATES = "relax with late_updates { boost = 1 }"
SIGNS = "relax with late_updates { period = 4, compress = 1bit, boost = 1 }"
EXACT_UPDATES = "relax with late_updates { compress = none, boost = 1 }"
ROUNDS = [f"relax with late_rounds {{ late = {late}, period = 4, rate = 1, momentum = 0 }}" for late in (2, 4)]
TWO_PLANS = ["late_gradients", EXACT_UPDATES]
TWO_SWITCHES, RUNNING_OUT = 30, 50
"""The steps within which a run takes TWO_PLANS, and the steps in which the momentum and the rounds run out."""


def gradient(rank: int, step: int) -> torch.Tensor:
    return torch.randn(SIZE, SIZE, generator=torch.Generator().manual_seed(1000 * step + rank))


def linear_model() -> nn.Linear:
    model = nn.Linear(SIZE, SIZE, bias=False)
    nn.init.zeros_(model.weight)
    return model


def summing(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=1 - MOMENTUM, momentum=MOMENTUM)


def linear_step(model: nn.Module, optimizer: torch.optim.Optimizer, of_weight: torch.Tensor) -> None:
    """Make a step in which the weight has the given gradient."""
    (model(torch.eye(SIZE)) * of_weight.T).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def run_out(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for _ in range(RUNNING_OUT):
        linear_step(model, optimizer, torch.zeros(SIZE, SIZE))


def error_of(weight: torch.Tensor, workers: int, steps: range | list[int]) -> float:
    """Return the error of the weight after the gradients of these steps, relative to one step."""
    wanted = -sum(gradient(other, step) for other in range(workers) for step in steps) / workers
    return float((weight.detach() - wanted).square().mean().sqrt() * workers**0.5)


def go_down(rank: int, workers: int, hosts: str, specs: list[str], shards: int) -> tuple[list[str], float]:
    """Return the rung of each step, and the error of the final weights."""
    with going_through(hosts, specs) as link:
        if shards == 1:
            module = model = relaxc.DistributedDataParallel(linear_model(), check_every=5)
        else:
            model = reach(module := with_two_replicas(nn.Sequential(linear_model()))[0])
        optimizer, rungs = summing(module), []
        while specs[-1] not in rungs and len(rungs) < 200:
            linear_step(model, optimizer, gradient(rank, len(rungs)))
            rungs.append(link.rung)
        relaxed = module.relaxed
        run_out(model, optimizer)
        assert in_order(rungs) == ["allreduce", *specs] and module.relaxed is relaxed, link.lines
        assert relaxed.iterations == len(rungs) + RUNNING_OUT
        relaxed.detach()
    (weight,) = module.parameters()
    return rungs, error_of(weight.full_tensor() if shards > 1 else weight, workers, range(len(rungs)))


@pytest.mark.parametrize(
    ("hosts", "specs", "shards"),
    [
        ("abc", TWO_PLANS, 1),
        pytest.param("abc", ["bf16", "four_bits", "late_gradients", UPDATES, SIGNS, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("abc", [SIGNS, *ROUNDS, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("aabbcc", ["late_gradients", UPDATES, EXACT_UPDATES], 1, marks=SLOW),
        pytest.param("aabb", ["late_gradients", UPDATES, EXACT_UPDATES], 2, marks=SLOW),
    ],
)
def test_all_ranks_switch_at_the_same_steps_and_lose_no_gradient(
    pool: Pool, hosts: str, specs: list[str], shards: int
) -> None:
    results = pool.run(go_down, len(hosts), hosts, specs, shards)
    assert all(result == results[0] for result in results)
    # The residuals are rounded to bf16. The plan `bf16` has none, so its rounding errors add up.
    assert results[0][1] < 0.03


def with_unused_passes(rank: int, workers: int, case: str) -> float:
    """Follow each step by a pass that no step of the model follows, as the pass of a GAN's generator."""
    with going_through("ab", TWO_PLANS) as link:
        model, generated = relaxc.DistributedDataParallel(linear_model()), nn.Parameter(torch.eye(SIZE))
        optimizer, of_generator = summing(model), torch.optim.SGD([generated], lr=0.0)

        def both_steps(step: int) -> None:
            linear_step(model, optimizer, gradient(rank, step))
            model.requires_grad_(case != "frozen")
            model(generated).sum().backward()
            of_generator.step()
            model.requires_grad_(True).zero_grad()

        assert in_order(rungs_of(both_steps, link, TWO_SWITCHES)) == ["allreduce", *TWO_PLANS], link.lines
        run_out(model, optimizer)
        model.detach()
    return error_of(model.module.weight, workers, range(TWO_SWITCHES))


@pytest.mark.parametrize("case", ["frozen", "dropped"])
@SLOW
def test_the_critic_of_a_gan_switches_in_the_pass_of_the_generator(pool: Pool, case: str) -> None:
    assert max(pool.run(with_unused_passes, 2, case)) < 0.3  # the first dropped pass of a plan clears its residuals


def with_overflow(rank: int, workers: int) -> float:
    """Let a GradScaler skip the step after the second switch."""
    with going_through("ab", TWO_PLANS) as link:
        model, scaler = relaxc.DistributedDataParallel(linear_model()), torch.amp.GradScaler("cpu")
        optimizer, steps, has_overflowed = summing(model), [], False
        for step in range(TWO_SWITCHES + RUNNING_OUT):
            output, factor = model(torch.eye(SIZE)), 0.0
            if link.rung != EXACT_UPDATES:
                steps.append(step)
                factor = 1.0
            elif not has_overflowed:
                factor, has_overflowed = torch.inf, True
            scaler.scale((output * gradient(rank, step).T).sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        assert has_overflowed
        model.detach()
    return error_of(model.module.weight, workers, steps)


@SLOW
def test_an_overflow_after_a_switch_loses_no_earlier_gradient(pool: Pool) -> None:
    assert max(pool.run(with_overflow, 2)) < 0.02


def in_usual_loop(rank: int, workers: int, loop: str) -> float:
    with going_through("ab", TWO_PLANS) as link:
        models = [relaxc.DistributedDataParallel(linear_model()) for _ in range(2 if loop == "two models" else 1)]
        optimizers = list(map(summing, models))

        def passes(of_weight: torch.Tensor) -> None:
            for number in reversed(range(3 if loop in ("no_sync", "accumulation") else 1)):
                with models[0].no_sync() if number and loop == "no_sync" else nullcontext():
                    share = (1.0, 0.5, -0.5)[number]
                    sum((model(torch.eye(SIZE)) * of_weight.T).sum() * share for model in models).backward()

        for step in range(TWO_SWITCHES + RUNNING_OUT):
            closure = partial(passes, gradient(rank, step) * (step < TWO_SWITCHES))
            if loop != "closure":
                closure()
            for optimizer in optimizers:
                optimizer.step(closure if loop == "closure" else None)
                optimizer.zero_grad()
            if loop == "evaluation" and rank == 0:
                models[0].eval()(torch.eye(SIZE))
                models[0].train().state_dict()
            assert step < TWO_SWITCHES - 1 or set(map(rung_of, models)) == {EXACT_UPDATES}, link.lines
        for model in models:
            model.detach()
    counts = {"no_sync": (3, 1), "accumulation": (3, 3)}.get(loop, (1, 1))
    assert rank or loop == "two models" or {(each.passes, each.exchanges) for each in link.questions} == {counts}
    return max(error_of(model.module.weight, workers, range(TWO_SWITCHES)) for model in models)


@pytest.mark.parametrize("loop", ["no_sync", "accumulation", "closure", "evaluation", "two models"])
@SLOW
def test_usual_loops_lose_no_gradient_in_a_switch(pool: Pool, loop: str) -> None:
    assert max(pool.run(in_usual_loop, 2, loop)) < 0.02


def between_rounds(rank: int, workers: int) -> None:
    with going_through("ab", ROUNDS) as link:
        model = relaxc.DistributedDataParallel(loops.mlp())
        optimizer = loops.sgd(model)
        assert any(train(model, optimizer, link, 1, step) == ROUNDS[1:] for step in range(100))
        state = model.relaxed.state_dict()
    assert state[f"state/velocity/0.weight/rank{rank}"].any()
    assert state[f"control/0.weight/number/rounds/rank{rank}"] > 0


@SLOW
def test_a_switch_keeps_the_outer_momentum(pool: Pool) -> None:
    pool.run(between_rounds, 2)


def compiled_and_scaled(rank: int, workers: int, is_plain: bool) -> list[torch.Tensor]:
    with going_through("ab", ["late_gradients", UPDATES]):
        wrapper = relaxc.DistributedDataParallel(loops.mlp())
        model = wrapper if is_plain else torch.compile(wrapper, backend="eager")
        optimizer, scaler = loops.sgd(model), torch.amp.GradScaler("cpu", enabled=not is_plain)
        for step in range(TWO_SWITCHES):
            optimizer.zero_grad()
            scaler.scale(loops.loss(model, loops.batch(rank, step))).backward()
            scaler.step(optimizer)
            scaler.update()
        assert rung_of(wrapper) == UPDATES
    return loops.weights(wrapper)


@SLOW
def test_torch_compile_and_a_loss_scale_change_nothing_in_a_switch(pool: Pool) -> None:
    loops.close(*(pool.run(compiled_and_scaled, 2, is_plain)[0] for is_plain in (True, False)))
