"""`late_sparse` sends a part of each update, and still trains each parameter that some worker uses."""

from contextlib import nullcontext

import loops
import pytest
import torch
from pool import Pool
from same_members import end_view, same_members
from weak_rows import Weights

import relaxc

pytestmark = pytest.mark.slow
SHAPE = (32, 32)


def errors(rank: int, workers: int, is_elastic: bool) -> dict[str, float]:
    """Pull matrices from 0 to random targets, and return each one's remaining fraction of the distance."""
    uses = {"always": lambda _: True, "by one worker": lambda _: rank == 0}
    uses |= {f"in steps 4n + {n}": lambda step, n=n: step % 4 == n for n in (0, 2)}
    model = Weights(**{name: torch.zeros(SHAPE) for name in uses})
    targets = torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with same_members(workers) if is_elastic else nullcontext() as membership:
        relaxed = loops.plan("late_sparse --set part=10%").attach(model, optimizer, membership=membership)
        for step in range(200):
            model({name: uses[name](step) * (p.detach() - targets) for name, p in model.named_parameters()}).backward()
            optimizer.step()
            optimizer.zero_grad()
            if is_elastic and step in (20, 21, 50):
                end_view(membership)
        relaxed.detach()
    return {name: float((p.detach() - targets).norm() / targets.norm()) for name, p in model.named_parameters()}


@pytest.mark.parametrize("is_elastic", [False, True], ids=["fixed members", "new views"])
def test_each_worker_learns_a_parameter_that_is_used_only_at_times(pool: Pool, is_elastic: bool) -> None:
    for by_name in pool.run(errors, 2, is_elastic):
        assert max(by_name.values()) < 0.25, by_name


def stays_frozen(rank: int, _workers: int, dtype: torch.dtype) -> bool:
    """Train a vocabulary and a matrix with weight decay, freeze them, and return whether they keep their bits."""
    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Embedding(256, 32), *(torch.nn.Linear(32, 32) for _ in range(2))).to(dtype)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    wrapped = relaxc.DistributedDataParallel(model, find_unused_parameters=True, spec="late_sparse")
    frozen = [model[0].weight, model[1].weight]
    for step in range(60):
        model[:2].requires_grad_(step < 20)
        if step == 28:  # The last turn and its delay are over.
            before = [weight.detach().clone() for weight in frozen]
        wrapped(torch.randint(256, (64,))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    is_equal = all(map(torch.equal, frozen, before, strict=True))
    wrapped.detach()
    return is_equal


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_the_residual_does_not_move_a_frozen_matrix(pool: Pool, dtype: torch.dtype) -> None:
    assert all(pool.run(stays_frozen, 2, dtype))


def with_habit(rank: int, _workers: int, habit: str) -> tuple[float, float]:
    """Return the mean magnitudes in the two halves of a matrix. Training pulls it to 1, and a habit may zero a half."""
    model = Weights(matrix=torch.ones(SHAPE))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, 120)
    relaxed = loops.plan("late_sparse --set part=10%").attach(model, optimizer, check_every=20)
    mask, draw = torch.arange(SHAPE[0])[:, None] % 2 == 0, torch.Generator().manual_seed(rank)
    for step in range(120):
        is_pruned = step >= 30 and habit != "lagging scheduler"
        gradient = model.matrix.detach() - 1 + torch.randn(SHAPE, generator=draw)
        model({"matrix": gradient * mask if is_pruned else gradient}).backward()
        optimizer.step()
        optimizer.zero_grad()
        if (habit, rank, step) != ("lagging scheduler", 1, 5):
            scheduler.step()
        if is_pruned and habit == "mask after each step":
            model.matrix.data *= mask
        if (habit, step) == ("load", 30):
            model.load_state_dict({"matrix": model.matrix * mask})
    relaxed.detach()
    first, second = model.matrix.detach().abs().view(-1, 2, SHAPE[1]).mean((0, 2)).tolist()
    return first, second


@pytest.mark.parametrize(("habit", "second"), [("lagging scheduler", 1), ("mask after each step", 0), ("load", 0)])
def test_a_script_may_prune_and_its_rates_may_lag(pool: Pool, habit: str, second: float) -> None:
    assert pool.run(with_habit, 4, habit) == [pytest.approx((1, second), abs=0.1)] * 4
