"""Files with the state of each worker beside the checkpoint of another library."""

from __future__ import annotations

from pathlib import Path

import torch
from pool import Pool

import relaxc
from relaxc.integrations.worker_files import load_worker, save_worker


def attach(spec: str) -> tuple[relaxc.Plan, relaxc.AttachedPlan, torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    plan = relaxc.compile(spec)
    return plan, plan.attach(model, optimizer), model, optimizer


def train_and_save(rank: int, _workers: int, spec: str, path: Path) -> torch.Tensor:
    plan, relaxed, model, optimizer = attach(spec)
    for _ in range(3):
        model(torch.randn(4, 8, generator=torch.Generator().manual_seed(rank))).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    save_worker(path, plan, relaxed, model, optimizer)
    weight = model.weight.detach().clone()
    relaxed.detach()
    return weight


def load(_rank: int, _workers: int, spec: str, path: Path) -> tuple[int, torch.Tensor]:
    _, relaxed, model, optimizer = attach(spec)
    load_worker(path, relaxed, model, optimizer)
    result = relaxed.state_dict()["iterations"], model.weight.detach().clone()
    relaxed.detach()
    return result


def test_workers_with_different_weights_get_their_own_back(pool: Pool, tmp_path: Path) -> None:
    saved = pool.run(train_and_save, 2, "dpsgd", tmp_path / "relaxc")
    assert not torch.equal(*saved)
    for weight, (_, loaded) in zip(saved, pool.run(load, 2, "dpsgd", tmp_path / "relaxc"), strict=True):
        assert torch.equal(weight, loaded)


def test_another_number_of_workers_shares_the_newest_files(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_and_save, 3, "quickstart", tmp_path / "relaxc")
    pool.run(train_and_save, 2, "quickstart", tmp_path / "relaxc")
    assert sorted(file.name for file in tmp_path.iterdir()) == ["relaxc-0-of-2.pt", "relaxc-1-of-2.pt"]
    assert [iterations for iterations, _ in pool.run(load, 3, "quickstart", tmp_path / "relaxc")] == [3, 3, 3]


def test_a_checkpoint_without_files_starts_the_plan_anew(pool: Pool, tmp_path: Path) -> None:
    assert [iterations for iterations, _ in pool.run(load, 2, "quickstart", tmp_path / "relaxc")] == [0, 0]
