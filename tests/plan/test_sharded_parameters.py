"""Shapes and element positions of sharded parameters."""

from collections.abc import Iterator, Sequence

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Placement, Replicate, Shard, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from relaxc.base.torch_compat.sharded_parameter import first_element, local_shard, shard_position
from relaxc.plan.parameters import Parameter, elements_before, largest_part, matches
from relaxc.plan.schedule.buckets import buckets_by_size

SHAPES = [(65, 8), (65,), (8, 65), (8,)]


def model(shards: int) -> list[Parameter]:
    return [largest_part(n, f"p{n}", shape, "f32", shards) for n, shape in enumerate(SHAPES)]


def test_offsets_selectors_and_buckets_do_not_depend_on_the_number_of_shards() -> None:
    """Ranks with smaller shards would otherwise compute other results."""
    whole, part = model(1), model(4)
    assert [p.shape for p in part] == [(17, 8), (17,), (2, 65), (2,)]
    assert elements_before(part) == elements_before(whole)
    assert [matches((">", "numel", 500), p) for p in part] == [True, False, True, False]
    buckets = [buckets_by_size(parameters, [0] * 4, 300, [200]) for parameters in (whole, part)]
    assert buckets[0] == buckets[1] and len(buckets[0]) == 3


@pytest.fixture(params=range(4))
def rank(request: pytest.FixtureRequest) -> Iterator[int]:
    """One of four ranks, without the others."""
    dist.init_process_group("fake", store=FakeStore(), rank=request.param, world_size=4)
    yield request.param
    dist.destroy_process_group()


@pytest.mark.parametrize(
    ("mesh_shape", "placements", "parts"),
    [
        ((4,), [Shard(0)], 4),
        ((4,), [Shard(1)], 4),
        ((2, 2), [Replicate(), Shard(0)], 2),
        ((2, 2), [Shard(0), Shard(1)], 4),
    ],
)
def test_shards_have_distinct_element_positions(
    rank: int, mesh_shape: tuple[int, ...], placements: Sequence[Placement], parts: int
) -> None:
    """Random numbers depend on the positions. For shards of rows they are the positions in the whole parameter."""
    weights = torch.arange(8.0 * 12).view(8, 12)
    part = distribute_tensor(weights, init_device_mesh("cpu", mesh_shape), placements, src_data_rank=None)
    number, count = shard_position(part)
    assert (number, count) == (rank % parts, parts)
    assert first_element(part) == number * weights.numel() // parts
    if placements[-1] == Shard(0):
        assert first_element(part) == local_shard(part).flatten()[0]
