"""A spec that writes weights refuses parameters that share memory, and infinite constants that it would quantize."""

import copy
import math

import loops
import pytest
import torch
from families import FAMILIES
from log_lines import logged, warned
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


def with_constants(_rank: int, _workers: int, spec: str, score: float, outcome: str) -> None:
    """A fifth of a table gets the score after attach, as from a checkpoint."""
    torch.manual_seed(0)
    model = Weights(transitions=torch.randn(20, 20) / 10, offsets=torch.randn(400))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
    relaxed = loops.plan(spec).attach(model, optimizer)
    model.load_state_dict({"transitions": model.transitions.index_fill(1, torch.arange(4), score)}, strict=False)
    problem = f"transitions has elements as large as {-score:g}"
    if outcome == "error":
        message = loops.refused("RX0430", lambda: train(model, optimizer))
        assert problem in message and "buffer" in message and not optimizer.state
    else:
        with warned() as lines:
            train(model, optimizer)
        assert sum(problem in line and "buffer" in line for line in lines) == (outcome == "warning"), lines
        assert model.transitions[:, 4:].isfinite().all()
    relaxed.detach()


@pytest.mark.parametrize(
    ("spec", "score", "outcome"),
    [
        ("late_updates", -1e3, ""),
        ("late_updates", -1e4, "warning"),
        ("late_updates", -1e30, "warning"),
        ("late_updates", -math.inf, "error"),
        ("two_bits", -1e9, ""),
        (FAMILIES["local"], -1e9, ""),
        pytest.param("late_signs", -66, "", marks=slow),
        pytest.param(FAMILIES["streaming"], -1e4, "warning", marks=slow),
        pytest.param(FAMILIES["diloco"], -1e9, "", marks=slow),
        pytest.param(FAMILIES["gossip"], -66, "", marks=slow),
        pytest.param(FAMILIES["gossip"], -math.inf, "error", marks=slow),
        pytest.param("relax gradients { compress = 4bit, delay = 1 }", -1e9, "", marks=slow),
    ],
)
def test_large_constants(pool: Pool, spec: str, score: float, outcome: str) -> None:
    pool.run(with_constants, 2, spec, score, outcome)


def resume_with_large_biases(_rank: int, _workers: int, size: float) -> list[str]:
    """As in Pythia's attention, a few biases are far larger than the others."""
    saved: list[dict] = []
    for _ in range(2):
        model = Weights(bias=torch.full((64,), 0.001).index_fill(0, torch.arange(16), size))
        objects = model, torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
        for item, state in zip(objects, saved, strict=False):
            item.load_state_dict(state)
        with logged() as lines:
            relaxed = loops.plan("late_signs").attach(*objects)
            train(*objects)
        saved = copy.deepcopy([item.state_dict() for item in objects])
        relaxed.detach()
    return lines


@pytest.mark.parametrize("size", [66, 1e4])
def test_a_checkpoint_with_large_weights_resumes(pool: Pool, size: float) -> None:
    assert "step 2: the plan resumes from each rank's own state" in pool.run(resume_with_large_biases, 2, size)[0]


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
