"""Files with the state of each worker beside the checkpoint of another library."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from pool import Pool, WorkerError

import relaxc
from relaxc.integrations.training_run import TrainingRun, load_worker, save_worker

FROZEN_BYTES = 1 << 20


def wrap(spec: str) -> tuple[relaxc.DistributedDataParallel, torch.optim.Optimizer]:
    layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, FROZEN_BYTES // 32).requires_grad_(False))
    model = relaxc.DistributedDataParallel(layers, spec=spec, advise=False)
    return model, torch.optim.SGD(layers[0].parameters(), lr=1e-4)


def train_and_save(rank: int, _workers: int, spec: str, path: Path) -> torch.Tensor:
    model, optimizer = wrap(spec)
    for _ in range(3):
        model(torch.randn(4, 8, generator=torch.Generator().manual_seed(rank))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    save_worker(path, model, [optimizer])
    weight = next(model.parameters()).detach().clone()
    model.detach()
    return weight


def load(_rank: int, _workers: int, spec: str, path: Path) -> tuple[int, torch.Tensor]:
    model, optimizer = wrap(spec)
    load_worker(path, model, [optimizer])
    result = model.relaxed.state_dict()["iterations"], next(model.parameters()).detach().clone()
    model.detach()
    return result


def test_a_file_has_no_frozen_weights(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_and_save, 2, "dpsgd", tmp_path / "relaxc")
    assert [file.stat().st_size < FROZEN_BYTES / 10 for file in tmp_path.rglob("*.distcp")] == [True, True]


def test_workers_with_different_weights_get_their_own_back(pool: Pool, tmp_path: Path) -> None:
    saved = pool.run(train_and_save, 2, "dpsgd", tmp_path / "relaxc")
    assert not torch.equal(*saved)
    for weight, (_, loaded) in zip(saved, pool.run(load, 2, "dpsgd", tmp_path / "relaxc"), strict=True):
        assert torch.equal(weight, loaded)


def test_another_number_of_workers_shares_the_newest_files(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_and_save, 3, "quickstart", tmp_path / "relaxc")
    pool.run(train_and_save, 2, "quickstart", tmp_path / "relaxc")
    assert sorted(file.name for file in tmp_path.glob("relaxc/*")) == ["worker-0-of-2", "worker-1-of-2"]
    assert [iterations for iterations, _ in pool.run(load, 3, "quickstart", tmp_path / "relaxc")] == [3, 3, 3]


def test_a_checkpoint_without_files_starts_the_plan_anew(pool: Pool, tmp_path: Path) -> None:
    assert [iterations for iterations, _ in pool.run(load, 2, "quickstart", tmp_path / "relaxc")] == [0, 0]


def test_a_checkpoint_without_the_files_of_one_worker_starts_the_plan_anew(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_and_save, 2, "dpsgd", tmp_path / "relaxc")
    shutil.rmtree(tmp_path / "relaxc/worker-1-of-2")
    (first, weight), (second, other) = pool.run(load, 2, "dpsgd", tmp_path / "relaxc")
    assert first == second == 0 and torch.equal(weight, other)


def test_a_changed_bit_is_refused(pool: Pool, tmp_path: Path) -> None:
    (weight,) = pool.run(train_and_save, 1, "dpsgd", tmp_path / "relaxc")
    raw = bytearray((file := tmp_path / "relaxc/worker-0-of-1/__0_0.distcp").read_bytes())
    raw[raw.index(weight.numpy().tobytes())] ^= 1
    file.write_bytes(raw)
    with pytest.raises(WorkerError, match="RX0702"):
        pool.run(load, 1, "dpsgd", tmp_path / "relaxc")


def freeze_and_finish(rank: int, _workers: int) -> torch.Tensor:
    run, layer = TrainingRun("a library", "local_sgd", {}), torch.nn.Linear(8, 1)
    model, optimizer = run.wrap(layer), torch.optim.SGD(layer.parameters(), lr=0.1)
    model(torch.full((8,), float(rank))).backward()
    optimizer.step()
    layer.weight.requires_grad_(False)
    run.finish()
    return layer.weight


def test_a_weight_that_is_frozen_during_training_ends_as_the_average(pool: Pool) -> None:
    assert torch.equal(*pool.run(freeze_and_finish, 2))
