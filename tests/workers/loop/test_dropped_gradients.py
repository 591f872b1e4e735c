"""Gradients that are exchanged and then dropped, as a GAN's loop does with the discriminator's gradients."""

from __future__ import annotations

import families
import loops
import pytest
import torch
from log_lines import warned
from pool import Pool
from ports import free_port
from torch import nn

import relaxc
from relaxc.training.exchange import buffers

LATE = "relax gradients { delay = 1, compensate = none }"
LATE_AND_CODED = "relax gradients { compress = 4bit, feedback = both, delay = 2, compensate = none }"


def trained(rank: int, spec: str, drops: bool) -> tuple[list[torch.Tensor], dict[str, torch.Tensor]]:
    """Return the weights and the state of the plan. With `drops`, a pass with large gradients precedes each pass."""
    model = loops.mlp()
    optimizer, scaler = loops.sgd(model), torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
    relaxed = loops.plan(spec).attach(model, optimizer, scaler=scaler)
    for t in range(6):
        if drops:
            scaler.scale(1e4 * loops.loss(model, loops.batch(rank, 10 + t))).backward()
        loss = loops.loss(model, loops.batch(rank, t))
        optimizer.zero_grad(set_to_none=t % 2 == 0)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    state = relaxed.state_dict()
    relaxed.detach()
    return loops.weights(model), state


def no_trace(rank: int, _workers: int, spec: str) -> None:
    loops.same(trained(rank, spec, drops=True)[0], trained(rank, spec, drops=False)[0])


@pytest.mark.parametrize("spec", [loops.CODED, LATE_AND_CODED, "late_gradients"])
def test_a_dropped_pass_changes_no_bit(pool: Pool, spec: str) -> None:
    pool.run(no_trace, 2, spec)


def largest_residual(rank: int, _workers: int) -> float:
    _, state = trained(rank, "powersgd", drops=True)
    return max(float(value.abs().max()) for key, value in state.items() if key.startswith("residual/"))


def test_a_dropped_pass_leaves_nothing_in_the_residuals_of_a_program(pool: Pool) -> None:
    assert all(0 < residual < 1 for residual in pool.run(largest_residual, 2))


def gan(rank: int, _workers: int) -> list[float]:
    """The critic's own loss has the gradient 1 for its weight, and the generator's loss has the gradient -1."""
    plan = loops.plan("late_gradients")
    generator, critic = (relaxc.DistributedDataParallel(nn.Linear(1, 1, bias=False), spec=plan) for _ in range(2))
    for_generator, for_critic = (torch.optim.Adam(model.parameters()) for model in (generator, critic))
    seen = []
    for _ in range(12):
        fake = 1 + 0 * generator(torch.ones(1))
        with torch.no_grad():
            critic.module.weight.clamp_(-10, 10)
        for_critic.zero_grad()
        critic(fake.detach()).backward()
        seen.append(critic.module.weight.grad.item())
        for_critic.step()
        for_generator.zero_grad()
        (-critic(fake)).backward()
        for_generator.step()
    generator.detach()
    critic.detach()
    return seen


def test_the_critic_of_a_gan_gets_its_own_gradient(pool: Pool) -> None:
    assert pool.run(gan, 2) == [pytest.approx([0] + [1] * 11, abs=0.05)] * 2


def guarded(
    rank: int, workers: int, spike: float, port: int | None = None, has_scaler: bool = False
) -> tuple[list[float], list[str]]:
    """Batch t has the gradient t, except for a spike. The loop skips a step whose gradient is too large."""
    membership = None if port is None else families.join(rank, workers, port)
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    unused = torch.amp.GradScaler("cpu") if has_scaler else None
    relaxed, applied = loops.plan(LATE).attach(model, optimizer, membership=membership, scaler=unused), []
    with warned() as lines:
        for t in range(1, 15):
            optimizer.zero_grad()
            model(torch.tensor([spike if t == 3 else float(t)])).backward()
            if model.weight.grad.abs() < 100:
                applied.append(model.weight.grad.item())
                optimizer.step()
    relaxed.detach()
    return applied, lines


@pytest.mark.parametrize("has_scaler", [False, True])
def test_a_late_gradient_that_is_not_finite_costs_no_other_gradient(pool: Pool, has_scaler: bool) -> None:
    assert pool.run(guarded, 2, torch.nan, None, has_scaler) == [([0, 1, 2, *range(4, 14)], [])] * 2


@pytest.mark.parametrize("has_membership", [False, True])
def test_a_late_gradient_that_the_loop_rejects_is_discarded(pool: Pool, has_membership: bool) -> None:
    (applied, lines), (other, other_lines) = pool.run(guarded, 2, 1e3, free_port() if has_membership else None)
    assert applied == other == [0, 1, 2, 0, 12, 13]
    assert ["8 passes in a row" in line for line in lines + other_lines] == [True]


def dropped_before_the_step(_rank: int, _workers: int) -> float:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    relaxed = loops.plan(LATE).attach(model, optimizer)
    for gradient in (1.0, 10.0, 100.0, 0.0):
        optimizer.zero_grad()
        model(torch.tensor([gradient])).backward()
        if gradient == 10:
            optimizer.zero_grad()
        optimizer.step()
    relaxed.detach()
    return -model.weight.item()


def test_a_step_without_gradients_does_not_apply_the_dropped_pass_later(pool: Pool) -> None:
    assert pool.run(dropped_before_the_step, 2) == [101, 101]


def in_turns(rank: int, is_on_demand: bool, resumes: bool) -> list[torch.Tensor]:
    """The first optimizer steps after each pass. The second one steps after every third pass, and drops the others."""
    model = loops.mlp()
    optimizers = [loops.sgd(model[:2]), loops.sgd(model[2:])]
    spec = "relax gradients { compress = 8bit, feedback = none, delay = 2, compensate = none }"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(buffers, "allocates_on_demand", lambda _device: is_on_demand)
        relaxed = loops.plan(spec).attach(model, optimizers)
    for t in range(16):
        model.zero_grad()
        loops.backward(model, rank, t)
        for optimizer in optimizers if t % 3 == 0 else optimizers[:1]:
            optimizer.step()
        if resumes and t in (4, 9):
            relaxed.load_state_dict(relaxed.state_dict())
    relaxed.detach()
    return loops.weights(model)


def resumed_in_turns(rank: int, _workers: int) -> None:
    wanted = in_turns(rank, is_on_demand=False, resumes=False)
    for is_on_demand, resumes in ((True, False), (True, True), (False, True)):
        loops.same(in_turns(rank, is_on_demand, resumes), wanted)


def test_optimizers_in_different_rounds_resume_with_the_same_bits(pool: Pool) -> None:
    pool.run(resumed_in_turns, 2)
