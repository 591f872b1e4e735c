"""The late specs keep the weight decay of DDP, and the settings of `late_rounds` share their kernels."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from pool import Pool

import relaxc
from relaxc import pipeline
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


@pytest.mark.parametrize(("spec", "error"), [("late_updates", 0.01), ("late_rounds", 0.05)])
@pytest.mark.parametrize("optimizer", ["AdamW", "SGD"])
def test_the_weights_decay_as_with_ddp(pool: Pool, optimizer: str, spec: str, error: float) -> None:
    for used, unused in pool.run(decayed, 4, spec, optimizer):
        assert (used, unused) == (pytest.approx((1 - RATE * DECAY) ** STEPS, abs=error), pytest.approx(1, abs=1e-5))


def test_an_optimizer_needs_no_weight_decay(pool: Pool) -> None:
    assert pool.run(decayed, 2, "late_updates", "Rprop") == [[1, 1]] * 2


def test_the_settings_of_late_rounds_share_their_kernels() -> None:
    def kernels(settings: str) -> object:
        spec = pipeline.to_spec(pipeline.read_spec(f"relax with late_rounds {{ {settings} }}"), {})
        checked = pipeline.to_checked(spec)
        return emit(checked.program, pipeline.to_paths(checked.program), checked.facts, "", None).kernels

    assert kernels("late = 4") == kernels("late = 16") == kernels("late = 8, period = 32")
