"""Exceptions in the user's forward and backward, and models that are converted, copied or pickled while a plan is
attached."""

import copy
import pickle

import loops
import pytest
import torch
from pool import Pool
from torch import nn
from worker_processes import NEVER

pytestmark = pytest.mark.slow


class Raising(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        raise ZeroDivisionError("in the user's backward")


def goes_on(rank: int, workers: int, spec: str) -> None:
    """Backward raises an error before any exchange has started. The next iteration is not affected."""
    model = loops.mlp()
    relaxed = loops.attach(spec, model)
    for t in range(3):
        model.zero_grad()
        with pytest.raises(ZeroDivisionError):
            loops.loss(
                model[4], (Raising.apply(model[:4](loops.batch(rank, t)[0])), loops.batch(rank, t)[1])
            ).backward()
        model.zero_grad()
        with pytest.raises(RuntimeError, match="mat1"):
            model(torch.zeros(2, 7))
        loops.backward(model, rank, t)
        wanted = loops.mean_alone(model, workers, lambda m, r, t=t: loops.backward(m, r, t))
        loops.close(loops.gradients(model), wanted, 1e-6 if spec == loops.EXACT else 0.05)
    assert relaxed.stats()["iterations"] == 3
    relaxed.detach()


@pytest.mark.parametrize("spec", [loops.EXACT, loops.CODED])
def test_an_exception_before_the_first_exchange(pool: Pool, spec: str) -> None:
    pool.run(goes_on, 2, spec)


class Waits(torch.autograd.Function):
    """Raises an error in backward after the exchange of the first bucket has started."""

    @staticmethod
    def forward(ctx, x, relaxed):
        ctx.relaxed = relaxed
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        import time

        while ctx.relaxed.stats()["bytes_sent"] == ctx.relaxed.stats()["control_bytes"]:
            time.sleep(0.01)
        raise ZeroDivisionError


def after_it_left(rank: int, workers: int) -> None:
    """The last layer has its own bucket, whose exchange starts while backward continues."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 600), nn.Linear(600, 600), nn.Linear(600, 3))
    relaxed = loops.attach(loops.EXACT, model)
    assert relaxed.stats()["buckets"] > 1
    x, y = loops.batch(rank, 0)
    with pytest.raises(ZeroDivisionError):
        loops.loss(model[1:], (Waits.apply(model[0](x), relaxed), y)).backward()
    for call in (lambda: loops.backward(model, rank, 1), relaxed.state_dict):
        assert "restart the run from a checkpoint" in loops.refused("RX0612", call)
    loops.refused("RX0612", relaxed.detach)
    model.zero_grad()
    loops.backward(model, rank, 2)  # the hooks were removed despite the error


def test_an_exception_after_the_first_exchange(pool: Pool) -> None:
    pool.run(after_it_left, 2)


def converted(rank: int, workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(loops.EXACT).attach(model, optimizer)
    model.double()
    x, y = loops.batch(rank, 0)
    loops.loss(model, (x.double(), y.double())).backward()
    sentence = loops.refused("RX0409", optimizer.step)
    assert "0.weight" in sentence and "before training begins" in sentence
    relaxed.detach()


def test_a_model_converted_after_attach(pool: Pool) -> None:
    pool.run(converted, 2)


def copied(rank: int, workers: int, spec: str) -> None:
    """A copy of the model has no plan and trains alone. The original keeps its plan."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    loops.step(model, optimizer, rank, 0)
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other.zero_grad()
        loops.same(loops.weights(other), loops.weights(model))
        loops.backward(other, rank, 1)
        alone = loops.mean_alone(model, 1, lambda m, _: loops.backward(m, rank, 1))
        loops.close(loops.gradients(other), alone)
    pickle.dumps(copy.deepcopy(optimizer))
    assert relaxed.stats()["iterations"] == 1
    loops.step(model, optimizer, rank, 1)
    everyone = loops.everywhere(loops.weights(model), workers)
    loops.same(everyone[0], everyone[1])
    relaxed.detach()


@pytest.mark.parametrize("spec", [loops.EXACT, loops.CODED, loops.LATE])
def test_copies_and_pickles_of_the_model(pool: Pool, spec: str) -> None:
    pool.run(copied, 2, spec)


def buffers(rank: int, workers: int) -> None:
    """BatchNorm's statistics, a counter and a flag: all workers get the values of rank 0."""
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
    model(torch.randn(8, 6))
    model.register_buffer("seen", torch.tensor(rank == 0))
    model.register_buffer("turned", torch.full((3, 2), float(rank)).t())
    relaxed = loops.attach(loops.EXACT, model)
    found = [b.double() for b in model.buffers()]
    everyone = loops.everywhere(found, workers)
    loops.same(everyone[0], everyone[1])
    assert model.seen and not model.turned.any() and model.turned.stride() == (1, 2)
    loops.backward(model, rank, 0)
    relaxed.detach()


def test_buffers_get_the_values_of_rank_0(pool: Pool) -> None:
    pool.run(buffers, 2)


def on_one_worker(rank: int, workers: int) -> str:
    """Only rank 1 raises an error, after the exchange of its last layer has started. Return the error of rank 0."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 600), nn.Linear(600, 600), nn.Linear(600, 3))
    relaxed = loops.plan(loops.EXACT).attach(model, loops.sgd(model), timeout=NEVER)
    x, y = loops.batch(rank, 0)
    if rank == 1:
        with pytest.raises(ZeroDivisionError):
            loops.loss(model[1:], (Waits.apply(model[0](x), relaxed), y)).backward()
        return loops.refused("RX0612", lambda: loops.backward(model, rank, 1))
    return loops.refused("RX0603", lambda: loops.backward(model, rank, 0))


def test_an_exception_is_reported_to_the_other_workers_before_their_timeout(pool: Pool) -> None:
    told, _ = pool.run(on_one_worker, 2)
    assert "an exception interrupted backward() on rank 1" in told
