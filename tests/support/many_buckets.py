"""A small model with a bucket for each parameter, for two hosts of two processes that use a side stream."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import loops
import msgspec
import torch
import torch.distributed as dist
from fixed_gradients import gradient
from pretended_hosts import on_host

SPEC = "relax gradients for ndim < 2\nrelax gradients { compress = minmax(8, block = 512), equilibrate = 32 }"
MATRIX = (64, 64)
SHAPES = [(4, 4), MATRIX, MATRIX, MATRIX, MATRIX, (1024,), MATRIX]
"""The buckets have the reverse order. Bucket 1 has no codec, and only a host's first process has a part of bucket 6."""
TAIL = 5
"""The first bucket of the tail."""


class Model(torch.nn.Module):
    """Its gradients have weak rows, and the same bits on each device."""

    def __init__(self, shapes: list[tuple[int, ...]] = SHAPES) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(map(torch.zeros, shapes))

    def forward(self, iteration: int, unused: int | None = None) -> torch.Tensor:
        terms = []
        for number, weight in enumerate(self.weights):
            given = gradient(dist.get_rank(), iteration, weight, number)
            given[:2] /= 1024
            terms += [] if number == unused else [(weight * given).sum()]
        return torch.stack(terms).sum()

    def gradients(self) -> torch.Tensor:
        return torch.cat([weight.grad.flatten() for weight in self.weights]).cpu()


def with_small_buckets(plan: Any) -> Any:
    sizes = dict.fromkeys(("first_bucket_bytes", "compressed_bucket_bytes", "bucket_bytes"), 4096)
    return replace(plan, manifest=msgspec.structs.replace(plan.manifest, **sizes))


@contextmanager
def attached(device: torch.device | str, transport: str, **options: Any) -> Iterator[tuple[Model, Any]]:
    """Yield the model and its attached plan, which keeps the order of its buckets."""
    model, plan = Model().to(device), with_small_buckets(loops.plan(SPEC))
    with on_host("aabb", dist.get_rank()), patch("relaxc.worker.base_worker.lacks_order", return_value=False):
        relaxed = plan.attach(model, torch.optim.SGD(model.parameters(), lr=0), transport=transport, **options)
    try:
        yield model, relaxed
    finally:
        relaxed._worker.close()


def step(model: Model, relaxed: Any, iteration: int) -> torch.Tensor:
    """Train for one step, and return the means."""
    model.zero_grad()
    model(iteration).backward()
    loops.idle_step(relaxed)
    return model.gradients()
