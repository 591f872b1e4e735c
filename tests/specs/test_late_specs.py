"""The delayed specs scale the steps of each worker, and keep the weight decay of DDP."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import pytest
import torch
from pool import Pool

import relaxc
from relaxc.compiler import pipeline
from relaxc.compiler.codegen.plan import emit

STEPS, RATE, DECAY = 400, 0.02, 0.1
OPTIMIZERS = {
    "AdamW": partial(torch.optim.AdamW, lr=RATE, weight_decay=DECAY),
    "SGD": partial(torch.optim.SGD, lr=RATE, momentum=0.75, weight_decay=DECAY / 4),  # the same effective decay
    "Rprop": torch.optim.Rprop,
}


def decayed(rank: int, workers: int, spec: str, kind: str) -> list[float]:
    """Return the weights of a parameter whose gradient is 0, and of a parameter that gets no gradient."""
    model = torch.nn.ParameterList(torch.ones(64) for _ in range(2))
    model.forward = lambda: 0 * model[0].sum()  # type: ignore[method-assign]
    optimizer = OPTIMIZERS[kind](model.parameters())
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    for _ in range(STEPS):
        torch.nn.Module.__call__(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return [weight.mean().item() for weight in model]


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "error"), [("late_updates", 0.01), ("late_rounds", 0.05)])
@pytest.mark.parametrize("optimizer", ["AdamW", "SGD"])
def test_the_weights_decay_as_with_ddp(pool: Pool, optimizer: str, spec: str, error: float) -> None:
    for used, unused in pool.run(decayed, 4, spec, optimizer):
        assert (used, unused) == (pytest.approx((1 - RATE * DECAY) ** STEPS, abs=error), pytest.approx(1, abs=1e-5))


def factors(rank: int, workers: int, kind: str, warm_up: int) -> list[float]:
    """Return for each step the factor by which `late_updates` has multiplied the optimizer's update."""
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    optimizer = getattr(torch.optim, kind)(model.parameters())
    relaxed = relaxc.compile("relax with late_updates { compress = none }").attach(model, optimizer)
    rates = [RATE * min(1, step / warm_up) for step in range(1, 4 * warm_up + 30)]
    own_weights = []
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        output = model(torch.ones(1, dtype=torch.float64))
        own_weights.append(output.item())
        output.backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return [(before - after) / rate for (before, after), rate in zip(pairwise(own_weights), rates, strict=False)]


@pytest.mark.parametrize(("warm_up", "ramp"), [(1, 5), (15, 30)])
def test_the_steps_get_longer_only_after_the_warm_up(pool: Pool, warm_up: int, ramp: int) -> None:
    found = pool.run(factors, 2, "Adam", warm_up)[0]
    fractions = [min(1, max(0, step - warm_up) / ramp) for step in range(1, len(found) + 1)]
    assert found == pytest.approx([1 + fraction * (2**0.4 - 1) for fraction in fractions])


def test_the_steps_of_sgd_keep_their_length(pool: Pool) -> None:
    found = pool.run(factors, 2, "SGD", 1)[0]
    assert found == pytest.approx([1] * len(found))


def with_non_iid_data(rank: int, workers: int, spec: str) -> float:
    """Return how far Adam moves a weight whose gradient is 1 on one worker, and -0.01 on the other."""
    model = torch.nn.Linear(1, 64, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.Adam(model.parameters(), lr=RATE)
    relaxed = relaxc.compile(spec).attach(model, optimizer)
    for _ in range(50):
        model(torch.tensor([-0.01 if rank else 1.0])).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    relaxed.detach()
    return -model.weight.mean().item() / (50 * RATE)


@pytest.mark.parametrize(("spec", "fraction_of_ddp"), [("late_updates", 0), ("late_moments", 1)])
def test_a_shared_second_moment_lets_the_larger_gradient_win(pool: Pool, spec: str, fraction_of_ddp: float) -> None:
    assert pool.run(with_non_iid_data, 2, spec)[0] == pytest.approx(fraction_of_ddp, abs=0.2)


@pytest.mark.slow
def test_an_optimizer_needs_no_weight_decay(pool: Pool) -> None:
    assert pool.run(decayed, 2, "late_updates", "Rprop") == [[1, 1]] * 2


def test_the_settings_of_late_rounds_share_their_kernels() -> None:
    def kernels(settings: str) -> object:
        spec = pipeline.to_spec(pipeline.read_spec(f"relax with late_rounds {{ {settings} }}"), {})
        checked = pipeline.to_checked(spec)
        return emit(checked.program, pipeline.to_paths(checked.program), checked.facts, "", None).kernels

    assert kernels("late = 4") == kernels("late = 12") == kernels("late = 8, period = 32")
