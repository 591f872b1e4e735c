"""Rule 3 of a named spec: a new optimizer restarts the plan from the average of the weights."""

import copy
from functools import partial
from itertools import product
from unittest.mock import patch

import loops
import pytest
import torch
from cases import some_of
from families import FAMILIES
from pool import Pool
from torch.amp import GradScaler

import relaxc
from relaxc.comm import deadlock

SPECS = {**FAMILIES, "late_updates": "late_updates"}


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, rank: int, steps: int) -> None:
    for iteration in range(steps):
        loops.step(model, optimizer, rank, iteration)


def replace_the_optimizer(rank: int, workers: int, spec: str) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=SPECS[spec])
    train(model, loops.sgd(model), rank, 7)
    relaxed = model.relaxed
    bytes_before = relaxed.stats()["bytes_sent"]
    of_all = loops.everywhere(loops.weights(model), workers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    model(loops.batch(rank, 0)[0])
    loops.close(loops.weights(model), [sum(tensors) / workers for tensors in zip(*of_all, strict=True)])

    fresh = relaxc.DistributedDataParallel(copy.deepcopy(model.module), spec=SPECS[spec])
    train(model, optimizer, rank, 9)
    assert model.relaxed is relaxed and relaxed.iterations == 16
    assert relaxed.stats()["iterations"] == 16 and relaxed.stats()["bytes_sent"] > bytes_before
    if spec != "asynchronous":
        train(fresh, torch.optim.AdamW(fresh.parameters(), lr=0.01), rank, 9)
        loops.same(loops.weights(model), loops.weights(fresh))
    fresh.detach()
    model.detach()


@pytest.mark.parametrize("spec", some_of(SPECS, "late_updates", "compressed", "asynchronous"))
def test_a_new_optimizer_restarts_the_plan_from_the_average_of_the_weights(pool: Pool, spec: str) -> None:
    pool.run(replace_the_optimizer, 2, spec)


def overflow_with_a_new_scaler(rank: int, _workers: int, spec: str) -> None:
    """Each epoch has a new optimizer and a new scaler, and the gradients of rank 1 overflow in its first step."""
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=SPECS[spec])
    for _ in range(3):
        optimizer, scaler = loops.sgd(model), GradScaler("cpu")
        model.attach(scaler=scaler)
        for iteration in range(7):
            factor = float("inf") if (rank, iteration) == (1, 0) else 1
            scaler.scale(factor * loops.loss(model, loops.batch(rank, iteration))).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    assert all(weight.isfinite().all() for weight in model.parameters())
    model.detach()


@pytest.mark.parametrize("spec", some_of(SPECS, "late_updates"))
def test_one_worker_may_overflow_in_the_first_step_of_a_new_scaler(pool: Pool, spec: str) -> None:
    pool.run(overflow_with_a_new_scaler, 2, spec)


def step_with_another_scaler(rank: int, _workers: int, spec: str, uses_wrapper: bool, had_scaler: bool) -> None:
    """The plan follows no scaler or an earlier one. The new scaler's step is refused before it changes a weight."""
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=SPECS[spec]) if uses_wrapper else loops.mlp()
    optimizer, first = loops.sgd(model), GradScaler("cpu") if had_scaler else None
    relaxed = model.relaxed if uses_wrapper else loops.plan(SPECS[spec]).attach(model, optimizer, scaler=first)
    scaler = GradScaler("cpu", init_scale=8.0)
    scaler.scale(loops.loss(model, loops.batch(rank, 0))).backward()
    if spec == "exact":  # This plan keeps no gradients, so it needs no loss scale.
        scaler.step(optimizer)
    else:
        for call in (scaler.unscale_, scaler.step):
            error = loops.refused("RX0432", partial(call, optimizer))
            assert ("keep it" if uses_wrapper else "scaler=scaler") in error
    relaxed.detach()


@pytest.mark.parametrize("spec", some_of(SPECS, "exact", "compressed"))
def test_a_scaler_that_the_plan_does_not_follow_is_refused(pool: Pool, spec: str) -> None:
    for uses_wrapper, had_scaler in product([True, False], repeat=2):
        pool.run(step_with_another_scaler, 2, spec, uses_wrapper, had_scaler)


def scaled_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer, scaler: GradScaler, rank: int) -> None:
    optimizer.zero_grad()
    scaler.scale(loops.loss(model, loops.batch(rank, 0))).backward()
    scaler.step(optimizer)
    scaler.update()


def two_models_with_two_scalers(rank: int, _workers: int) -> None:
    """Both wrappers find the newer scaler. The scales are powers of two, so they change no bit of the weights."""
    models = [relaxc.DistributedDataParallel(loops.mlp(), spec=SPECS["exact"]) for _ in range(2)]
    trainings = [
        (model, loops.sgd(model), GradScaler("cpu", init_scale=scale, growth_interval=1))
        for model, scale in zip(models, (8.0, 256.0), strict=True)
    ]
    for training in 3 * trainings:
        scaled_step(*training, rank)
    loops.same(*map(loops.weights, models))
    for model in models:
        model.detach()


def test_a_plan_that_needs_no_loss_scale_allows_a_scaler_for_each_model(pool: Pool) -> None:
    pool.run(two_models_with_two_scalers, 2)


def fine_tune_the_bare_model(rank: int, _workers: int) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec=SPECS["compressed"])
    scaled_step(model, loops.sgd(model), GradScaler("cpu"), rank)
    scaled_step(model.module, loops.sgd(model), GradScaler("cpu"), rank)
    model.detach()


def test_another_scaler_may_step_with_gradients_that_the_plan_has_not_seen(pool: Pool) -> None:
    pool.run(fine_tune_the_bare_model, 2)


def replace_on_rank_0(rank: int, _workers: int) -> None:
    model = relaxc.DistributedDataParallel(loops.mlp(), spec="late_updates")
    train(model, optimizer := loops.sgd(model), rank, 7)
    with patch.object(deadlock, "STALL", 0.2):
        train(model, loops.sgd(model) if rank == 0 else optimizer, rank, 20)


def test_a_new_optimizer_on_one_worker_alone_is_an_error_on_all(pool: Pool) -> None:
    answers = pool.answers(replace_on_rank_0, 2)
    pool.close()
    for is_good, (_, error) in answers:
        assert not is_good
        assert "rank 0 has called the constructor of an optimizer after 7 steps, and rank 1" in error
