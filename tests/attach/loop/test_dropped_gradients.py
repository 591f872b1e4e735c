"""Gradients that are exchanged and then dropped, as a GAN's loop does with the discriminator's gradients."""

from unittest.mock import patch

import families
import loops
import pytest
import torch
from pool import Pool
from ports import free_port
from torch import nn

import relaxc
from relaxc.worker import skip_detector

LATE = "relax gradients { delay = 1, compensate = none }"


def warnings_of(rank: int, _workers: int, spec: str, drops: bool) -> list[str]:
    """With `drops`, a pass whose gradients the loop drops precedes each pass."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    with patch.object(skip_detector, "warn_once") as warn_once:
        for t in range(2):
            if drops:
                loops.loss(model, loops.batch(rank, 10 + t)).backward()
            optimizer.zero_grad()
            loops.loss(model, loops.batch(rank, t)).backward()
            optimizer.step()
    relaxed.detach()
    return [call.args[0] for call in warn_once.call_args_list]


@pytest.mark.parametrize(
    ("spec", "drops", "warns"),
    [(loops.CODED, True, True), (loops.CODED, False, False), ("four_bits", True, False)],
)
def test_a_dropped_pass_gets_a_warning_unless_the_feedback_is_capped(
    pool: Pool, spec: str, drops: bool, warns: bool
) -> None:
    for warnings in pool.run(warnings_of, 2, spec, drops):
        assert set(warnings) == ({skip_detector.UNCAPPED_FEEDBACK} if warns else set())


def gan(rank: int, _workers: int) -> list[float]:
    """The critic's own loss has the gradient 1 for its weight, and the generator's loss has the gradient -1."""
    plan = loops.plan("four_bits")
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
    assert pool.run(gan, 2) == [pytest.approx([1] * 12, abs=0.05)] * 2


def guarded(rank: int, workers: int, spike: float, port: int | None) -> list[float]:
    """Batch t has the gradient t, except for a spike. The loop drops a gradient that is too large or not finite."""
    membership = None if port is None else families.join(rank, workers, port)
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    relaxed, applied = loops.plan(LATE).attach(model, optimizer, membership=membership), []
    for t in range(1, 8):
        optimizer.zero_grad()
        model(torch.tensor([spike if t == 3 else float(t)])).backward()
        if model.weight.grad.abs() < 100:
            applied.append(model.weight.grad.item())
        else:
            optimizer.zero_grad()
        optimizer.step()
    relaxed.detach()
    return applied


@pytest.mark.parametrize(("spike", "has_membership"), [(torch.nan, False), (1e3, False), (1e3, True)])
def test_a_delayed_gradient_that_the_loop_drops_costs_no_other_gradient(
    pool: Pool, spike: float, has_membership: bool
) -> None:
    assert pool.run(guarded, 2, spike, free_port() if has_membership else None) == [[0, 1, 2, 4, 5, 6]] * 2
