"""DDP's buckets are small enough that they don't delay the messages of a plan."""

import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
from pool import Pool
from simulated_link import simulated_link
from torch import nn

import relaxc
from relaxc.build import native
from relaxc.integrations.ddp.bucket_size import MEBIBYTE, smaller_buckets

LAYERS = 12
OTHER_SPECS = ("three_bits", "two_bits", "low_rank")
"""The other recommended specs that send gradients. Local steps send nothing during the backward pass."""


def buckets(_rank: int, _workers: int, spec: str | None, on_host: int, arguments: dict[str, Any]) -> int:
    """Return the number of DDP's buckets after it has rebuilt them. Each layer has 1 MiB."""
    module = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(LAYERS)))
    with patch.dict(os.environ, LOCAL_WORLD_SIZE=str(on_host)):
        model = relaxc.DistributedDataParallel(module, spec=spec, **arguments)
    for _ in range(2):
        model(torch.ones(512)).sum().backward()
    return len(model.reducer._get_zeros_like_grad_buckets())


@pytest.mark.parametrize(
    ("spec", "on_host", "arguments", "count"),
    [
        (None, 2, {}, 2),
        (None, 1, {}, 3),
        (None, 1, {"bucket_cap_mb": 25}, 1),
        ("allreduce", 2, {}, 2),
        ("bf16", 2, {}, 3),
    ],
)
def test_a_plan_with_a_codec_gets_smaller_buckets_unless_the_script_gives_a_size(
    pool: Pool, spec: str | None, on_host: int, arguments: dict[str, Any], count: int
) -> None:
    assert pool.run(buckets, 2, spec, on_host, arguments) == [count] * 2


def gradients_before_first_send(_rank: int, _workers: int, spec: str | None, finds_unused: bool = False) -> int:
    """Return how many gradients of a model of 3 MiB exist when the plan sends its first bucket."""
    module = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(LAYERS)))
    optimizer, counts, mark_ready = torch.optim.SGD(module.parameters()), [], native.Engine.mark_ready

    def count_gradients(*arguments: Any) -> None:
        counts.append(sum(weight.grad is not None for weight in module.parameters()))
        mark_ready(*arguments)

    with (
        simulated_link("ab", wait=10.0),
        patch.dict(os.environ, LOCAL_WORLD_SIZE="1"),
        patch.object(native.Engine, "mark_ready", count_gradients),
    ):
        model = relaxc.DistributedDataParallel(
            module, spec=spec and loops.plan(spec), find_unused_parameters=finds_unused
        )
        for _ in range(16):
            counts.clear()
            model(torch.ones(256)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return counts[0]


@pytest.mark.parametrize("spec", ["four_bits", *(pytest.param(s, marks=pytest.mark.slow) for s in OTHER_SPECS)])
def test_a_small_model_overlaps_under_a_named_spec_as_in_automatic_mode(pool: Pool, spec: str) -> None:
    automatic, named = (pool.run(gradients_before_first_send, 2, each)[0] for each in (None, spec))
    assert named == automatic < LAYERS
    assert pool.run(gradients_before_first_send, 2, spec, True)[0] == named, "with find_unused_parameters"


@pytest.mark.parametrize(("size", "taken"), [(MEBIBYTE // 4, MEBIBYTE // 4), (4 * MEBIBYTE, MEBIBYTE)])
def test_a_small_model_takes_a_plans_size_only_if_it_is_below_ddps_first_bucket(size: int, taken: int) -> None:
    plan = SimpleNamespace(manifest=SimpleNamespace(compresses=True, compressed_bucket_bytes=size))
    assert smaller_buckets(nn.Linear(512, 1024), plan, {}) == taken
