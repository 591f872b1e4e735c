"""Plans in which only some gradients are equal on all workers, and loops that change all of them together."""

import loops
import pytest
import torch
from cases import one_in
from pool import Pool
from torch import nn

MIXED = ["dgc"] + [f"relax gradients for ndim < 2\n{rest}" for rest in (
    "relax weights { topology = ring }", "relax updates", "relax with choco", "relax with local_sgd",
)]  # fmt: skip


def vectors(model: nn.Module) -> list[torch.Tensor]:
    return [p.detach().clone() for p in model.parameters() if p.ndim < 2]


def check_equal(values: list[torch.Tensor], workers: int) -> None:
    everyone = loops.everywhere(values, workers)
    for other in everyone:
        loops.same(other, everyone[0])


def clipped(rank: int, workers: int, spec: str, optimizers: int) -> None:
    model = loops.mlp()
    parts = [model[:2], model[2:]] if optimizers == 2 else [model]
    steppers = [torch.optim.SGD(part.parameters(), lr=0.1) for part in parts]
    relaxed = loops.plan(spec).attach(model, steppers, check_every=1)
    start = vectors(model)
    for t in range(10):
        model.zero_grad()
        (loops.loss(model, loops.batch(rank, t)) * (1 + 9 * rank)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        for optimizer in steppers:
            optimizer.step()
    check_equal(vectors(model), workers)
    assert not any(torch.equal(a, b) for a, b in zip(vectors(model), start, strict=True))
    with relaxed.consensus():
        check_equal(loops.weights(model), workers)
    relaxed.detach()


@pytest.mark.slow
@pytest.mark.parametrize("spec", MIXED)
def test_clipping_keeps_replicas_equal(pool: Pool, spec: str) -> None:
    pool.run(clipped, 2, spec, 1)


def test_clipping_keeps_replicas_equal_with_two_optimizers(pool: Pool) -> None:
    pool.run(clipped, 3, 'relax gradients for ndim < 2 or "0.*"\nrelax with local_sgd', 2)


def overflow(rank: int, workers: int, spec: str) -> None:
    """The gradient of one matrix, which is not exchanged, overflows on rank 1 at step 2."""
    model = loops.mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=100)
    relaxed = loops.plan(spec).attach(model, optimizer, scaler=scaler, check_every=1)
    factors = [torch.inf if (t, rank) == (2, 1) else 1.0 for t in range(5)]
    scales = []
    for t in range(5):
        optimizer.zero_grad()
        hook = model[0].weight.register_hook(lambda gradient, factor=factors[t]: gradient * factor)
        scaler.scale(loops.loss(model, loops.batch(rank, t))).backward()
        hook.remove()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    assert scales == [2.0**10] * 2 + [2.0**9] * 3
    check_equal(vectors(model), workers)
    relaxed.detach()


@pytest.mark.parametrize("spec", one_in(2, MIXED))
def test_an_overflow_on_one_worker_skips_the_step_on_all(pool: Pool, spec: str) -> None:
    pool.run(overflow, 2, spec)
