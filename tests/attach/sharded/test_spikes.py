"""If one shard has a NaN gradient, no shard applies the huge gradients of that step."""

from pathlib import Path

import pytest
import torch.distributed as dist
from families import FAMILIES, hold_store
from pool import Pool
from ports import free_port
from sharded import make_mesh, with_a_spike
from torch.distributed.device_mesh import init_device_mesh

import relaxc

pytestmark = [pytest.mark.slow, pytest.mark.every_case]

SPECS = [FAMILIES[family] for family in ("exact", "compressed", "local", "diloco", "streaming", "gossip")]
SPECS += ["late_updates", "late_signs", "late_sparse"]


def worker(rank: int, _workers: int, spec: str, passes: int = 1, folder: Path | None = None) -> tuple[float, int]:
    mesh = make_mesh()
    return with_a_spike(rank, spec, mesh["shard"], passes, folder, group=mesh["replicate"])


def member(rank: int, _workers: int, spec: str, ports: list[int]) -> float:
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{ports[1 + rank // 2]}", rank=rank % 2, world_size=2)
    hold_store(rank, ports[0])
    membership = relaxc.membership(f"127.0.0.1:{ports[0]}", min_workers=2, sharded=True)
    return with_a_spike(rank, spec, init_device_mesh("cpu", (2,)), membership=membership)[0]


@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("spec", SPECS)
def test_no_shard_applies_a_spike(pool: Pool, spec: str, passes: int) -> None:
    for weight, skipped in pool.run(worker, 4, spec, passes):
        assert weight < 1 and skipped == 1


@pytest.mark.parametrize("spec", [FAMILIES["diloco"], "late_updates"])
def test_no_shard_applies_a_spike_right_after_a_resume(pool: Pool, spec: str, tmp_path: Path) -> None:
    for weight, skipped in pool.run(worker, 4, spec, 1, tmp_path):
        assert weight < 1 and skipped == 1


@pytest.mark.parametrize("family", ["exact", "local"])
def test_no_shard_of_a_member_applies_a_spike(pool: Pool, family: str) -> None:
    assert max(pool.run(member, 4, FAMILIES[family], [free_port() for _ in range(3)])) < 1
