"""The kernels apply the scales of `equilibrate`. So they cost no operator, and f16 gradients can have them."""

from collections import Counter

import loops
import pytest
import torch
import weak_rows
from pool import Pool
from weak_rows import PRECISE, SPEC, WITHOUT_SCALES, Weights, gradient, worst_error


def in_half(rank: int, workers: int) -> None:
    """A GradScaler doesn't unscale f16 gradients, so the loop does it."""
    model, scaler = Weights().half(), torch.amp.GradScaler("cpu", init_scale=256)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    relaxed = loops.plan(SPEC).attach(model, optimizer, scaler=scaler)

    def mean_of(given: torch.Tensor, next_scale: float) -> torch.Tensor:
        optimizer.zero_grad()
        scaler.scale(model({"matrix": given})).backward()
        mean = model.matrix.grad.float() / scaler.get_scale()
        scaler.update(next_scale)
        return mean

    for step, next_scale in enumerate([512.0, 1024.0, 512.0, 1024.0]):
        mean = mean_of(gradient(rank, step), next_scale)
        assert step == 0 or worst_error(mean, weak_rows.mean(workers, step)) < PRECISE
    spike = gradient(rank, 4)
    spike[1, 3] = 32  # With the loss scale it fits f16, but not with the scales of its row and its column too.
    mean = mean_of(spike, 1024.0)
    assert mean[1, 3] == pytest.approx(32, rel=0.1)
    spike[1, 3] = 64 if rank else 0
    assert not mean_of(spike, 512.0).isfinite().all(), "each rank must see the overflow of one rank"
    relaxed.detach()


def test_f16_gradients_have_scales_and_overflow_only_by_their_loss_scale(pool: Pool) -> None:
    pool.run(in_half, 2)


def operators_of_a_step(rank: int, _workers: int, spec: str) -> Counter[str]:
    """Count the operators of the step after the first two measurements."""
    model = Weights(**{f"matrix{n}": torch.zeros(20 + n, 30) for n in range(4)})
    given = {name: gradient(rank, 0, tuple(p.shape)) for name, p in model.named_parameters()}
    relaxed = loops.attach(spec, model)
    for _ in range(3):
        model.zero_grad()
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            model(given).backward()
        loops.idle_step(relaxed)
    error = worst_error(model.matrix3.grad, weak_rows.mean(2, 0, (23, 30)))
    assert (error < PRECISE) == (spec == SPEC)
    relaxed.detach()
    return Counter(event.name for event in profile.events() if event.name.startswith("aten::"))


def test_between_measurements_the_scales_add_no_operator(pool: Pool) -> None:
    found, plain = (pool.run(operators_of_a_step, 2, spec)[0] for spec in (SPEC, WITHOUT_SCALES))
    assert found == plain
