"""A run takes its trace from the script's own first pass, and connects again only if the buckets change."""

import os
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from cases import some_of
from families import FAMILIES
from first_passes import outputs_of, with_other_branches
from log_lines import logged, warned
from ordinary_models import HeadFirst, X
from pool import Pool
from same_members import same_members
from torch import nn

import relaxc
from relaxc.autotune import observer

BY_OUTPUT = "relax gradients for output\nrelax gradients"


def wrap(net: nn.Module, spec: str = BY_OUTPUT, **options: Any) -> tuple[Any, torch.optim.Optimizer]:
    return relaxc.DistributedDataParallel(net, spec=loops.plan(spec), **options), loops.sgd(net)


def train(model: Any, optimizer: torch.optim.Optimizer, steps: int = 3) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        model(X).mean().backward()
        optimizer.step()


def branches_taken(_rank: int, workers: int, is_elastic: bool) -> list[bool]:
    taken = []
    net = HeadFirst(lambda m, h: taken.append(bool(h.isnan().any())) or m.head(h))
    with same_members(workers) if is_elastic else nullcontext() as membership, patch("os.fork", side_effect=SystemExit):
        model, optimizer = wrap(net, membership=membership)
        train(model, optimizer)
        assert outputs_of(model) == ["head.weight"]
        model.detach()
    return taken


@pytest.mark.parametrize(("is_elastic", "passes"), [(False, 3), (True, 4)])
def test_all_passes_are_real_and_only_a_member_makes_an_extra_one(pool: Pool, is_elastic: bool, passes: int) -> None:
    assert pool.run(branches_taken, 2, is_elastic) == [[False] * passes] * 2


def keeps_its_connection(rank: int, _workers: int, spec: str) -> bool:
    with patch.dict(os.environ, RELAXC_HOST=f"host{rank // 2}"), logged() as lines:
        model, optimizer = wrap(nn.Sequential(nn.Linear(8, 512), nn.LayerNorm(512), nn.Linear(512, 512)), spec)
        first = model.relaxed._worker.connection
        train(model, optimizer)
    assert rank or sum("follow the FX graph" in line for line in lines) == 1
    is_kept = model.relaxed._worker.connection is first
    model.detach()
    return is_kept


@pytest.mark.parametrize("spec", some_of([*FAMILIES, "two_bits", "late_updates", "late_signs", "low_rank"], "local"))
def test_a_trace_that_changes_nothing_needs_no_second_connection(pool: Pool, spec: str) -> None:
    assert all(pool.run(keeps_its_connection, 4, FAMILIES.get(spec, spec)))


def attached_after_the_pass(_rank: int, _workers: int) -> None:
    model, optimizer = wrap(HeadFirst(lambda m, h: m.head(h)))
    with patch("relaxc.worker.base_worker.connect_again", side_effect=AssertionError):
        train(model, optimizer)
    assert outputs_of(model) == ["head.weight"]
    model.detach()


def test_a_spec_that_only_compresses_gradients_connects_once(pool: Pool) -> None:
    pool.run(attached_after_the_pass, 2)


def bytes_in_summary(_rank: int, _workers: int, options: dict[str, Any]) -> float:
    observer._observers.clear()
    model, optimizer = wrap(HeadFirst(lambda m, h: m.head(h)), **options)
    model.attach()
    train(model, optimizer)
    model.detach()
    (watching,) = observer._observers[torch.distributed.group.WORLD].values()
    return watching.summary._periods[-1].counted_bytes


def test_the_summary_leaves_out_the_bytes_of_the_second_connection(pool: Pool) -> None:
    assert pool.run(bytes_in_summary, 2, {}) == pool.run(bytes_in_summary, 2, {"sample": X}) != [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize(("family", "workers"), [*((family, 4) for family in FAMILIES), ("gossip", 2)])
def test_all_ranks_take_the_trace_of_rank_0(pool: Pool, family: str, workers: int) -> None:
    pool.run(with_other_branches, workers, family)


@pytest.mark.slow
def test_16_ranks_take_the_trace_of_rank_0(pool: Pool) -> None:
    pool.run(with_other_branches, 16, "compressed")


def with_hidden_states(_rank: int, _workers: int) -> None:
    net = HeadFirst(lambda m, h: {"note": None, "batch": X, "hidden": h, "loss": m.head(h).sum()})
    with warned() as lines:
        model, optimizer = wrap(net, find_unused_parameters=True)
        model(X)["loss"].backward()
        optimizer.step()
    assert outputs_of(model) == ["head.weight"] and not lines, lines
    model.detach()


def test_only_the_loss_counts_also_if_ddp_searches_for_unused_parameters(pool: Pool) -> None:
    pool.run(with_hidden_states, 2)


def with_uneven_start(rank: int, _workers: int, way: str) -> None:
    model, optimizer = wrap(HeadFirst(lambda m, h: m.head(h)), check_every=1)
    model.attach()
    if way == "an error" and rank == 0:
        with pytest.raises(RuntimeError, match="shapes"):
            model(X.T)
    with model.join() if way == "no batch" else nullcontext():
        train(model, optimizer, 0 if way == "no batch" and rank else 3)
    assert outputs_of(model) == ["head.weight"]
    model.detach()


@pytest.mark.parametrize("way", ["an error", "no batch"])
def test_the_ranks_need_not_make_the_same_forward_passes(pool: Pool, way: str) -> None:
    pool.run(with_uneven_start, 2, way)


def with_max_norm(rank: int, _workers: int, per_host: int) -> list[torch.Tensor]:
    table, norm = nn.Embedding(4, 8, max_norm=0.5), nn.BatchNorm1d(8)
    net = HeadFirst(lambda m, h: m.head(m.norm(h * m.table(torch.tensor(rank // per_host)))), table=table, norm=norm)
    spec = f"relax gradients for output {{ compress = 8bit }}\n{FAMILIES['diloco']}"
    with patch.dict(os.environ, RELAXC_HOST=f"host{rank // per_host}"):
        # With these options, the workers connect again in the middle of backward().
        model, optimizer = wrap(net, spec, find_unused_parameters=True, bucket_cap_mb=1e-5)
        train(model, optimizer, steps=4)
    model.detach()
    return loops.weights(model)


@pytest.mark.parametrize("per_host", [1, 2])
def test_a_round_ends_with_equal_weights_although_the_first_pass_has_changed_them(pool: Pool, per_host: int) -> None:
    first, *_, last = pool.run(with_max_norm, 2 * per_host, per_host)
    loops.same(first, last)


def without_catch_all(_rank: int, _workers: int) -> None:
    model, _ = wrap(HeadFirst(lambda m, h: m.head(h)), 'relax gradients for output or bias or "body.*"')
    loops.refused("RX0401", model.attach)


def test_a_plan_that_attaches_before_the_pass_must_cover_the_roles_of_the_classes(pool: Pool) -> None:
    pool.run(without_catch_all, 2)
