"""consensus() replaces all weights by their average, and restores the weights of each worker afterwards."""

import copy
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from cases import one_in
from families import FAMILIES
from log_lines import warned
from pool import Pool
from torch import nn

from relaxc.comm.process_groups import CollectiveError, ProcessGroups
from relaxc.errors import ExchangeError

CHOCO = "relax with choco { compress = 1bit }"
AHEAD = "relax with dpsgd { topology = ring }"
ATC = "relax with dpsgd_atc"
MIXED = 'relax gradients for "*.bias"\nrelax with choco'


class WithBuffers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = loops.mlp()
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("seen", torch.zeros(2, dtype=torch.int64))
        self.register_buffer("turned", torch.zeros(2, dtype=torch.complex64))
        self.register_buffer("nothing", torch.zeros(0))

    def forward(self, inputs: torch.Tensor) -> Any:
        return self.norm(self.body(inputs))


def everything(model: nn.Module) -> list[torch.Tensor]:
    return [t.detach().clone() for t in (*model.parameters(), *model.buffers())]


def averaged(rank: int, workers: int, spec: str) -> None:
    model = WithBuffers()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    for t in range(3):
        loops.step(model, optimizer, rank, t)
    model.seen += rank + 1
    model.turned += complex(rank, -rank)
    own = everything(model)
    replicas = loops.everywhere(own, workers)
    with relaxed.consensus():
        inside = everything(model)
        for n, tensor in enumerate(inside):
            if tensor.dtype == torch.int64:
                wanted = replicas[0][n]
            else:
                wide = torch.complex128 if tensor.is_complex() else torch.float64
                wanted = (sum(r[n].to(wide) for r in replicas) / workers).to(tensor.dtype)
            torch.testing.assert_close(tensor, wanted, rtol=1e-6, atol=1e-7)
        with relaxed.consensus():
            loops.same(everything(model), inside)
        loops.same(everything(model), inside)
        for other in loops.everywhere(inside, workers):
            loops.same(other, inside)
    loops.same(everything(model), own)
    relaxed.detach()


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("spec", one_in(2, [CHOCO, MIXED, loops.EXACT, "relax with local_sgd { period = 2 }"]))
def test_weights_are_averaged_and_restored(pool: Pool, spec: str, workers: int) -> None:
    pool.run(averaged, workers, spec)


def differ(rank: int, workers: int) -> None:
    """Replicas of a plan that mixes weights differ, so their average is not the weights of any."""
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(CHOCO).attach(model, optimizer)
    loops.step(model, optimizer, rank, 0)
    own = loops.weights(model)
    with relaxed.consensus():
        assert not all(torch.equal(a, b) for a, b in zip(own, loops.weights(model), strict=True))
    relaxed.detach()


def test_replicas_differ(pool: Pool) -> None:
    pool.run(differ, 2)


def in_between(rank: int, workers: int, spec: str) -> None:
    """An evaluation in consensus() between iterations does not change the training, also with exchanges in flight."""
    results = []
    for evaluates in (False, True):
        model = loops.mlp()
        optimizer = loops.sgd(model)
        relaxed = loops.plan(spec).attach(model, optimizer)
        for t in range(4):
            loops.step(model, optimizer, rank, t)
            if evaluates:
                with relaxed.consensus(), torch.no_grad():
                    model.eval()
                    model(loops.batch(rank, 99)[0])
                    model.state_dict()
                    model.train()
        results.append(loops.weights(model))
        relaxed.detach()
    loops.same(*results)


@pytest.mark.parametrize("spec", [AHEAD, ATC, "relax weights { every = 2, delay = 1 }", loops.LATE])
def test_training_is_not_changed_by_consensus(pool: Pool, spec: str) -> None:
    pool.run(in_between, 2, spec)


def refused_within(rank: int, workers: int) -> None:
    model = loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(ATC).attach(model, optimizer)
    with relaxed.consensus():
        loops.backward(model, rank, 0)
        assert "train outside" in loops.refused("RX0617", optimizer.step)
    with pytest.raises(KeyError), relaxed.consensus():
        raise KeyError("an error of the user's")
    optimizer.step()
    relaxed.detach()


def test_training_within_consensus_is_refused(pool: Pool) -> None:
    pool.run(refused_within, 2)


def trained(spec: str, rank: int, steps: int, model: nn.Module | None = None) -> tuple[Any, torch.optim.Optimizer, Any]:
    model = model or loops.mlp()
    optimizer = loops.sgd(model)
    relaxed = loops.plan(spec).attach(model, optimizer)
    dtype = next(model.parameters()).dtype
    for t in range(steps):
        optimizer.zero_grad()
        model(loops.batch(rank, t)[0].to(dtype)).square().mean().backward()
        optimizer.step()
    return model, optimizer, relaxed


def failed(rank: int, _workers: int) -> None:
    """The exchange fails halfway, as when a worker fails. The next one succeeds."""
    model, _, relaxed = trained(CHOCO, rank, 1)
    own = everything(model)
    broken = patch("relaxc.comm.collectives._mean", side_effect=CollectiveError("connection closed by peer"))
    with broken, pytest.raises(ExchangeError, match="RX0603"), relaxed.consensus():
        pytest.fail("it was entered")
    loops.same(everything(model), own)
    with relaxed.consensus():
        assert any(not torch.equal(a, b) for a, b in zip(everything(model), own, strict=True))
    loops.same(everything(model), own)
    relaxed.detach()


def test_a_failed_consensus_is_undone(pool: Pool) -> None:
    pool.run(failed, 2)


# --- what it sends


def bytes_of_consensus(relaxed: Any, **options: Any) -> int:
    before = relaxed.stats()["bytes_sent"]
    with relaxed.consensus(**options):
        pass
    return int(relaxed.stats()["bytes_sent"] - before)


def alone(rank: int, _workers: int, spec: str) -> None:
    model = loops.mlp()
    model.register_buffer("mask", torch.ones(9, 9).tril().bool())
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    _, optimizer, relaxed = trained(spec, rank, 3, model)
    model.cache = torch.ones(2 + rank)
    if rank == 0:
        with patch.object(ProcessGroups, "collective", side_effect=AssertionError), relaxed.consensus():
            model.state_dict()
    loops.step(model, optimizer, rank, 3)
    relaxed.detach()


@pytest.mark.parametrize("spec", [loops.EXACT, loops.CODED, "relax gradients { delay = 1 }", "powersgd"])
def test_one_worker_may_call_it_if_weights_are_equal_and_buffers_constant(pool: Pool, spec: str) -> None:
    pool.run(alone, 2, spec)


DESCRIPTIONS = 400
"""More than the bytes of the checksums that a worker with the small model sends to two others."""


def counted(rank: int, workers: int, dtype: torch.dtype) -> None:
    spec = 'relax gradients for "2.*"\nrelax with local_sgd { period = 3 }'
    model, optimizer, relaxed = trained(spec, rank, 3, loops.mlp(width=300).to(dtype))
    assert 0 < bytes_of_consensus(relaxed) < DESCRIPTIONS, "the round has made all weights equal"
    model(loops.batch(rank, 3)[0].to(dtype)).square().mean().backward()
    optimizer.step()
    differing = sum(p.nbytes for name, p in model.named_parameters() if not name.startswith("2."))
    replicas = loops.everywhere(loops.weights(model), workers)
    assert 0 < bytes_of_consensus(relaxed) <= 2 * (workers - 1) / workers * differing + DESCRIPTIONS
    assert bytes_of_consensus(relaxed) < DESCRIPTIONS, "the average is kept until the next step"
    with relaxed.consensus():  # it is rounded once
        loops.same(
            loops.weights(model), [torch.stack(w).double().mean(0).to(dtype) for w in zip(*replicas, strict=True)]
        )
    model[4].bias.data.fill_(3.0 if rank == 0 else 0.0)
    with relaxed.consensus():
        assert model[4].bias.tolist() == [1.0] * 3, "the kept average is out of date"
    relaxed.detach()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_tensors_that_differ_are_sent_once_in_their_own_type(pool: Pool, dtype: torch.dtype) -> None:
    pool.run(counted, 3, dtype)


def after_a_skip(rank: int, _workers: int) -> None:
    """Rank 1 skips a step, and so keeps the last average. Rank 0 frees it in a step that changes no weight."""
    model, optimizer, relaxed = trained(FAMILIES["local"], rank, 1)
    with relaxed.consensus():
        average = loops.weights(model)
    optimizer.param_groups[0]["lr"] = 0.0
    (loops.loss(model, loops.batch(rank, 1)) * (torch.nan if rank else 1)).backward()
    if rank == 0:
        optimizer.step()
    optimizer.zero_grad()
    with relaxed.consensus():
        loops.same(loops.weights(model), average)
    relaxed.detach()


def test_all_workers_average_again_if_only_some_have_kept_the_average(pool: Pool) -> None:
    pool.run(after_a_skip, 2)


# --- writes within the block

LOCAL = "relax with local_sgd { period = 2 }"


def written(rank: int, _workers: int, steps: int) -> None:
    model, _, relaxed = trained(LOCAL, rank, steps, WithBuffers())
    bias = model.body[2].bias
    for write in (lambda: bias.add_(1), lambda: bias.data.add_(1), lambda: setattr(bias, "data", bias.data + 1)):
        with pytest.raises(ExchangeError, match=r"RX0664: parameter body\.2\.bias"), torch.no_grad():  # noqa: SIM117
            with relaxed.consensus():
                write()
    with warned("buffer norm.running_mean was changed"), relaxed.consensus():
        model(loops.batch(rank, 9)[0])
    with warned() as lines, relaxed.consensus():  # a swap that is undone
        kept = copy.deepcopy(model.state_dict())
        bias.data.zero_()
        bias.data.copy_(kept["body.2.bias"])
    assert not lines
    relaxed.detach()


@pytest.mark.parametrize("steps", [2, 3], ids=["after a round", "within a round"])
def test_a_write_is_not_discarded_in_silence(pool: Pool, steps: int) -> None:
    pool.run(written, 2, steps)


def kept_write(rank: int, _workers: int) -> None:
    model, _, relaxed = trained(loops.CODED, rank, 1)
    with relaxed.consensus():
        model[4].bias.data.fill_(7)
    assert model[4].bias.tolist() == [7.0] * 3
    relaxed.detach()


def test_a_write_stays_if_the_plan_keeps_weights_equal(pool: Pool) -> None:
    pool.run(kept_write, 2)
