"""DDP's buckets are small enough that they don't delay the messages of a plan."""

from __future__ import annotations

import os
from typing import Any
from unittest.mock import patch

import pytest
import torch
from pool import Pool
from torch import nn

import relaxc

LAYERS = 12
"""Each layer has 1 MiB."""


def buckets(_rank: int, _workers: int, spec: str | None, on_host: int, arguments: dict[str, Any]) -> int:
    """Return the number of DDP's buckets after it has rebuilt them."""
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
