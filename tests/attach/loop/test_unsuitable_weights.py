"""A spec that writes weights refuses parameters that share memory, and large constants that it would quantize."""

import math

import loops
import pytest
import torch
from families import FAMILIES
from pool import Pool
from torch import nn
from weak_rows import Weights

import relaxc

slow = pytest.mark.slow


def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for _ in range(2):
        optimizer.zero_grad()
        model({name.removeprefix("module."): torch.ones(p.shape) for name, p in model.named_parameters()}).backward()
        optimizer.step()


def with_views(_rank: int, _workers: int, spec: str, start: int, is_refused: bool) -> None:
    """`first` has the elements 8 to 39 of a storage, and `last` has 8 elements from `start` on."""
    storage = torch.zeros(64)
    module = Weights(first=storage[8:40].view(4, 8).T, other=torch.zeros(3), last=storage[start : start + 8])
    model = relaxc.DistributedDataParallel(module, spec=loops.plan(spec))
    optimizer = loops.sgd(module)
    if is_refused:
        assert "first and last share memory" in loops.refused("RX0408", lambda: train(model, optimizer))
        assert not storage.any()
    else:
        train(model, optimizer)
        assert module.first.all() and module.last.all()
        model.detach()


@pytest.mark.parametrize(
    ("spec", "start", "is_refused"),
    [
        *(("late_updates", start, 0 < start < 40) for start in (0, 1, 8, 39, 40)),
        ("two_bits", 8, False),
        *(pytest.param(FAMILIES[family], 8, True, marks=slow) for family in ("delayed", "diloco", "gossip")),
    ],
)
def test_parameters_that_share_memory(pool: Pool, spec: str, start: int, is_refused: bool) -> None:
    pool.run(with_views, 2, spec, start, is_refused)


def with_constants(_rank: int, _workers: int, spec: str, score: float, decay: float, is_refused: bool) -> None:
    """A fifth of a table gets the score after attach, as from a checkpoint. All elements of `offsets` are large."""
    torch.manual_seed(0)
    model = Weights(transitions=torch.randn(20, 20) / 10, offsets=1e5 * torch.randn(400))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=decay)
    relaxed = loops.plan(spec).attach(model, optimizer)
    model.load_state_dict({"transitions": model.transitions.index_fill(1, torch.arange(4), score)}, strict=False)
    if is_refused:
        message = loops.refused("RX0430", lambda: train(model, optimizer))
        assert f"transitions has elements as large as {-score:g}" in message and "buffer" in message
        assert not optimizer.state
    else:
        train(model, optimizer)
        assert model.transitions[:, 4:].isfinite().all()
    relaxed.detach()


@pytest.mark.parametrize(
    ("spec", "score", "decay", "is_refused"),
    [
        ("late_updates", -1e4, 0.01, True),
        ("late_updates", -1e3, 0.01, False),
        ("late_updates", -1e30, 0.01, True),
        ("late_updates", -1e30, 0, False),
        ("late_updates", -math.inf, 0, True),
        ("two_bits", -1e9, 0.01, False),
        (FAMILIES["local"], -1e9, 0.01, False),
        pytest.param("late_signs", -1e3, 0.01, True, marks=slow),
        pytest.param("late_signs", -100, 0.01, False, marks=slow),
        pytest.param(FAMILIES["streaming"], -1e4, 0.01, True, marks=slow),
        pytest.param(FAMILIES["diloco"], -1e9, 0.01, False, marks=slow),
        pytest.param(FAMILIES["gossip"], -100, 0, True, marks=slow),
        pytest.param("relax gradients { compress = 4bit, delay = 1 }", -1e9, 0.01, False, marks=slow),
    ],
)
def test_large_constants(pool: Pool, spec: str, score: float, decay: float, is_refused: bool) -> None:
    pool.run(with_constants, 2, spec, score, decay, is_refused)


def with_ordinary_weights(_rank: int, _workers: int, spec: str) -> None:
    """An embedding has a row for padding, and a pretrained normalization layer has dead channels."""
    torch.manual_seed(0)
    table, gains = nn.Embedding(65, 16, padding_idx=0).weight.data, 4 * torch.rand(64).index_fill(0, torch.arange(4), 0)
    model = Weights(table=table, gains=gains)
    relaxed = loops.plan(spec).attach(model, optimizer := loops.sgd(model))
    train(model, optimizer)
    assert model.table.all() and model.gains.all()
    relaxed.detach()


@pytest.mark.parametrize("spec", ["late_updates", pytest.param("late_signs", marks=slow)])
def test_weights_of_an_ordinary_size_are_accepted_with_any_weight_decay(pool: Pool, spec: str) -> None:
    pool.run(with_ordinary_weights, 2, spec)
