"""Under `low_rank`, each shard of a matrix has a norm of its own."""

from functools import partial
from pathlib import Path

import loops
import pytest
import sharded
import torch
import torch.distributed.checkpoint as dcp
from pool import Pool
from torch.distributed.tensor import DTensor

pytestmark = pytest.mark.slow

SETTING = sharded.Setting(partial(sharded.Net, 48))


def after_a_spike(rank: int, _workers: int, folder: Path) -> None:
    """Rank 3 has a spike, which all loops skip. The plan's state then passes through a distributed checkpoint."""
    mesh = sharded.make_mesh()
    model, optimizer = sharded.make(SETTING, mesh["shard"])
    relaxed = loops.plan("low_rank").attach(model, optimizer, group=mesh["replicate"])
    norms = []
    for t in range(4):
        optimizer.zero_grad()
        (sharded.loss(model, sharded.batch(rank, t)) * (1e4 if (rank, t) == (3, 2) else 1)).backward()
        norms.append(model.hidden.weight.grad.full_tensor().norm())
        if t == 2:
            optimizer.zero_grad()
        optimizer.step()
    assert norms[2] > 100 * norms[1] and norms[3] < 3 * norms[1]

    saved = {key: value for key, value in relaxed.state_dict().items() if key.startswith("state/last_size/")}
    assert saved and not any(isinstance(value, DTensor) for value in saved.values())
    dcp.save(saved, checkpoint_id=folder)
    loaded = {key: torch.zeros_like(value) for key, value in saved.items()}
    dcp.load(loaded, checkpoint_id=folder)
    loops.same(list(loaded.values()), list(saved.values()))
    relaxed.load_state_dict(relaxed.state_dict() | loaded)
    relaxed.detach()


def test_shards_drop_a_spike_and_save_their_own_norms(pool: Pool, tmp_path: Path) -> None:
    pool.run(after_a_spike, 4, tmp_path)
