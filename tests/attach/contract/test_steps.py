"""Rule 4 of a named spec: a spec that changes gradients needs one step after each pass outside of `no_sync()`."""

from typing import Any

import loops
import pytest
import torch
from cases import some_of
from families import FAMILIES
from pool import Pool
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

import relaxc

CHANGE_GRADIENTS = [FAMILIES["delayed"], loops.LATE, "gradient_tracking", "powersgd"]
KEEP_GRADIENTS = [spec for family, spec in FAMILIES.items() if family != "delayed"]


def two_passes_for_a_step(rank: int, _workers: int, spec: str, drops_first: bool, uses_no_sync: bool) -> Any:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=spec)
    optimizer = loops.sgd(model)
    for iteration in range(4):
        optimizer.zero_grad()
        model.require_backward_grad_sync = not uses_no_sync
        loops.backward(model, rank, 2 * iteration)
        if drops_first:
            optimizer.zero_grad()
        model.require_backward_grad_sync = True
        loops.backward(model, rank, 2 * iteration + 1)
        optimizer.step()
    model.detach()
    return loops.weights(model)


def one_pass_for_a_step(rank: int, workers: int, spec: str | None) -> Any:
    """Train on the sum of both losses, with the spec or with torch's DDP."""
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=spec) if spec else DistributedDataParallel(loops.mlp())
    optimizer = loops.sgd(model)
    for iteration in range(4):
        optimizer.zero_grad()
        batches = (loops.batch(rank, 2 * iteration + part) for part in range(2))
        (2 * loops.loss(model, tuple(map(torch.cat, zip(*batches, strict=True))))).backward()
        optimizer.step()
    if spec:
        model.detach()
    return loops.weights(model)


@pytest.mark.parametrize("drops_first", [False, True])
@pytest.mark.parametrize("spec", some_of(CHANGE_GRADIENTS, FAMILIES["delayed"]))
def test_a_pass_without_a_step_is_an_error_unless_it_has_no_sync(pool: Pool, spec: str, drops_first: bool) -> None:
    pool.run(two_passes_for_a_step, 2, spec, drops_first, True)
    answers = pool.answers(two_passes_for_a_step, 2, spec, drops_first, False)
    pool.close()
    for is_good, (_, error) in answers:
        assert not is_good
        assert "RX0615" in error and "needs one step after each backward pass outside of no_sync()" in error


@pytest.mark.parametrize("spec", some_of(KEEP_GRADIENTS, FAMILIES["compressed"], FAMILIES["diloco"]))
def test_other_specs_accumulate_without_no_sync(pool: Pool, spec: str) -> None:
    found = pool.run(two_passes_for_a_step, 2, spec, False, False)
    if spec in (FAMILIES["compressed"], FAMILIES["asynchronous"]):  # The codec sees other values, or the timing varies.
        mean, (wanted, _) = [(a + b) / 2 for a, b in zip(*found, strict=True)], pool.run(one_pass_for_a_step, 2, None)
        error, update = (
            parameters_to_vector(each) - parameters_to_vector(wanted) for each in (mean, loops.weights(loops.mlp()))
        )
        assert error.norm() < 0.25 * update.norm(), "without one of the passes, half of the update would be missing"
    else:
        wanted = pool.run(one_pass_for_a_step, 2, None if spec == FAMILIES["exact"] else spec)
        for own, right in zip(found, wanted, strict=True):
            loops.close(own, right, 1e-5)


def drop_a_gradient(rank: int, _workers: int) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=loops.LATE)
    optimizer = loops.sgd(model)
    for iteration in range(12):
        optimizer.zero_grad()
        (loops.loss(model, loops.batch(rank, iteration)) * (float("nan") if iteration == 3 else 1)).backward()
        if not all(p.grad.isfinite().all() for p in model.parameters()):
            assert iteration == 5  # The delay is 2.
            optimizer.zero_grad()
        optimizer.step()
    assert all(p.isfinite().all() for p in model.parameters())
    model.detach()


def test_a_loop_drops_a_delayed_gradient_with_zero_grad_and_a_step(pool: Pool) -> None:
    pool.run(drop_a_gradient, 2)
