"""`.grad` belongs to the user, as with DistributedDataParallel: the plan writes results into it, and keeps no part."""

import loops
import pytest
import torch
from pool import Pool

SPECS = [loops.EXACT, loops.CODED, loops.LATE]


def held_gradients(rank: int, workers: int, spec: str) -> None:
    """Gradients of several batches are held side by side, as gradient surgery does."""
    model = loops.mlp()
    relaxed = loops.attach(spec, model)
    held, copies = [], []
    for t in range(4):
        model.zero_grad()
        loops.backward(model, rank, t)
        held += [p.grad for p in model.parameters()]
        copies += loops.gradients(model)
        loops.idle_step(relaxed)
    loops.same(held, copies)
    relaxed.detach()


@pytest.mark.parametrize("spec", SPECS)
def test_gradients_that_the_user_holds_do_not_change(pool: Pool, spec: str) -> None:
    pool.run(held_gradients, 2, spec)


def flat_buffer(rank: int, workers: int, spec: str) -> None:
    """The gradients are views of one buffer of the user's, as fused optimizers need them."""
    model = loops.mlp()
    parameters = list(model.parameters())
    flat = torch.zeros(sum(p.numel() for p in parameters))
    for parameter, part in zip(parameters, flat.split([p.numel() for p in parameters]), strict=True):
        parameter.grad = part.view(parameter.shape)
    views = [p.grad for p in parameters]
    relaxed = loops.attach(spec, model)
    for t in range(3):
        flat.zero_()
        loops.backward(model, rank, t)
        loops.idle_step(relaxed)
        assert all(p.grad is view for p, view in zip(parameters, views, strict=True))
    if spec == loops.EXACT:
        means = loops.mean_alone(model, workers, lambda m, r: loops.backward(m, r, 2))
        loops.close([p.grad for p in parameters], means)
        loops.close([flat], [torch.cat([m.flatten() for m in means if m is not None])])
    assert flat.any()
    relaxed.detach()


@pytest.mark.parametrize("spec", SPECS)
def test_a_flat_buffer_of_the_user_receives_the_results(pool: Pool, spec: str) -> None:
    pool.run(flat_buffer, 2, spec)


def detached(rank: int, workers: int, spec: str) -> None:
    """The last layer has a gradient on rank 0 only."""
    model = loops.mlp()
    relaxed = loops.attach(spec, model)
    for t in range(3):
        (loops.loss(model, loops.batch(rank, t)) if rank == 0 else model[0](loops.batch(rank, t)[0]).sum()).backward()
        loops.idle_step(relaxed)
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad.detach_()  # what zero_grad of older versions of torch did
                parameter.grad.zero_()
    relaxed.detach()


@pytest.mark.parametrize("spec", SPECS)
def test_gradients_can_be_detached_in_place(pool: Pool, spec: str) -> None:
    pool.run(detached, 2, spec)
