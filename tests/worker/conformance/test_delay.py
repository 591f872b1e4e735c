"""With a delay of k the first k iterations change nothing. Then each applies the gradient of k iterations before."""

from collections import OrderedDict

import loops
import pytest
import torch
from cases import one_in
from pool import Pool
from torch import nn

OPTIMIZERS = {
    "sgd": lambda m: torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1),
    "adamw": lambda m: torch.optim.AdamW(m.parameters(), lr=0.1, weight_decay=0.1),
}


def nothing_then_late(rank: int, workers: int, kind: str, spec: str, delay: int) -> None:
    model = loops.mlp()
    optimizer = OPTIMIZERS[kind](model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    start = loops.weights(model)
    in_step: list[bool] = []
    optimizer.register_step_pre_hook(lambda *_: in_step.append(model[0].weight.grad is None))
    started = []
    for t in range(delay + 3):
        optimizer.zero_grad()
        started.append(loops.mean_alone(model, workers, lambda m, r, t=t: loops.backward(m, r, t)))
        loops.backward(model, rank, t)
        if t < delay:
            assert all(g is not None and not g.any() for g in loops.gradients(model))
        else:
            loops.close(loops.gradients(model), started[t - delay], 1e-6 if "compress" not in spec else 0.05)
        optimizer.step()
        assert model[0].weight.grad is not None
        if t < delay:
            loops.same(loops.weights(model), start)
            assert not optimizer.state
        else:
            assert not torch.equal(loops.weights(model)[0], start[0])
    assert in_step == [True] * delay + [False] * 3
    relaxed.detach()


@pytest.mark.parametrize("kind", one_in(2, OPTIMIZERS))
@pytest.mark.parametrize(
    ("spec", "delay"),
    [
        ("relax gradients { delay = 1, compensate = none }", 1),
        (loops.LATE, 2),
        ("relax gradients { compress = 8bit, delay = 3, compensate = none }", 3),
    ],
)
def test_each_step_applies_the_gradient_of_k_iterations_before(pool: Pool, kind: str, spec: str, delay: int) -> None:
    pool.run(nothing_then_late, 2, kind, spec, delay)


def alone(rank: int, workers: int) -> None:
    nothing_then_late(rank, workers, "sgd", loops.LATE, 2)


def test_one_worker(pool: Pool) -> None:
    pool.run(alone, 1)


BODIES = """
relax gradients for "*.bias" { delay = 2, compensate = none }
relax gradients for "4.*" { compress = 8bit, delay = 1, compensate = none }
relax gradients
"""


def different(rank: int, workers: int) -> None:
    model = loops.mlp()
    delays = [2 if n.endswith("bias") else 1 if n.startswith("4.") else 0 for n, _ in model.named_parameters()]
    optimizer = loops.sgd(model)
    relaxed = loops.plan(BODIES).attach(model, optimizer)
    assert relaxed.stats()["staleness"] == 2
    started: list[loops.Gradients] = []
    for t in range(5):
        optimizer.zero_grad()
        started.append(loops.mean_alone(model, workers, lambda m, r, t=t: loops.backward(m, r, t)))
        loops.backward(model, rank, t)
        before = loops.weights(model)
        for number, (found, delay) in enumerate(zip(loops.gradients(model), delays, strict=True)):
            wanted = started[t - delay][number] if t >= delay else torch.zeros_like(found)
            loops.close([found], [wanted], 0.05 if delay == 1 else 1e-6)
        optimizer.step()
        moved = [not torch.equal(a, b) for a, b in zip(before, loops.weights(model), strict=True)]
        assert moved == [t >= delay for delay in delays]
    relaxed.detach()


def test_two_bodies_with_different_delays(pool: Pool) -> None:
    pool.run(different, 2)


def zeroed_in_place(rank: int, workers: int) -> None:
    """Train with zero_grad(set_to_none=False), and without zero_grad before the first gradient is applied."""
    model = loops.mlp()
    relaxed = loops.attach("relax gradients { delay = 1, compensate = none }", model)
    wanted = loops.mean_alone(model, workers, lambda m, r: loops.backward(m, r, 1))
    loops.backward(model, rank, 0)
    loops.idle_step(relaxed)
    model.zero_grad(set_to_none=False)
    loops.backward(model, rank, 1)
    loops.idle_step(relaxed)
    model.zero_grad(set_to_none=False)
    loops.backward(model, rank, 2)
    loops.close(loops.gradients(model), wanted)
    relaxed.detach()


def test_zeroed_in_place(pool: Pool) -> None:
    pool.run(zeroed_in_place, 2)


def beside_training(rank: int, workers: int) -> None:
    """Rank 0 ends its first backward pass before rank 1 begins: it would hang if it waited for the exchange."""
    model = nn.Linear(6, 3)
    relaxed = loops.without_first_wait(loops.attach("relax gradients { delay = 1, compensate = none }", model))
    for turn in range(workers):
        if turn == rank:
            loops.backward(model, rank, 0)
        torch.distributed.barrier()
    loops.idle_step(relaxed)
    loops.backward(model, rank, 1)
    relaxed.detach()


def test_an_exchange_is_not_waited_for_before_it_is_due(pool: Pool) -> None:
    pool.run(beside_training, 2)


def language_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(OrderedDict(embedding=nn.Embedding(7, 32), head=nn.Linear(32, 7)))


def late_embedding(rank: int, workers: int) -> None:
    """Rank 1 computes the gradient of its embedding only after rank 0 has ended its backward pass."""
    model = language_model()
    relaxed = loops.plan(loops.partly_late("embedding.*")).attach(model, loops.sgd(model, lr=0.0))
    hidden = model.embedding(torch.tensor([rank]))
    if rank == 1:
        hidden.register_hook(lambda _: torch.distributed.barrier())
    model.head(hidden).sum().backward()
    if rank == 0:
        torch.distributed.barrier()
    assert model.head.weight.grad.any() and not model.embedding.weight.grad.any()
    loops.idle_step(relaxed)
    model.zero_grad()
    model(torch.tensor([5])).sum().backward()
    assert model.embedding.weight.grad.abs().sum(dim=1).nonzero().flatten().tolist() == [0, 1]
    relaxed.detach()


def test_a_step_does_not_wait_for_the_delayed_part_of_a_model(pool: Pool) -> None:
    pool.run(late_embedding, 2)


def with_fused_sgd(rank: int, workers: int) -> None:
    trained = []
    for fused in (False, True):
        model = language_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, fused=fused)
        relaxed = loops.plan(loops.partly_late("embedding.*")).attach(model, optimizer)
        for t in range(4):
            optimizer.zero_grad()
            model(torch.tensor([rank, t])).sum().backward()
            optimizer.step()
        trained.append(loops.weights(model))
        relaxed.detach()
    loops.close(*trained, 1e-5)


def test_a_fused_sgd_trains_parameters_whose_first_step_comes_later(pool: Pool) -> None:
    pool.run(with_fused_sgd, 2)
