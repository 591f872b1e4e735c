"""Loops and checks for the tests of autotuning on a `simulated_link`."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from simulated_link import Link, name_of
from torch import nn

from relaxc.base.torch_compat.sharded_parameter import local_shard
from relaxc.integrations.ddp.wrapper import model_of

FAST_LINK, SLOW_LINK = 0.005, 1.0
"""The seconds for which a step of DDP waits."""
SLOW = pytest.mark.slow


def train(model: nn.Module, optimizer: Any, link: Link, steps: int, first: int = 0) -> list[str]:
    """Return the plan after each step."""
    return plans_of(lambda step: loops.step(model, optimizer, dist.get_rank(), first + step), link, steps)


def plans_of(make_step: Callable[[int], object], link: Link, steps: int) -> list[str]:
    """Call `make_step` with the number of each step, and return the plan after each step."""
    plans = []
    for step in range(steps):
        make_step(step)
        plans.append(link.plan)
    return plans


def in_order(plans: Iterable[str]) -> list[str]:
    return [plan for plan, _ in itertools.groupby(plans)]


def plan_of(model: Any) -> str:
    """Return the name of the plan that a wrapper runs now."""
    return name_of(model_of(model).model.candidate)


def count(text: str, link: Link) -> int:
    """Return the number of lines with this text in the log of rank 0. Collective."""
    found = torch.tensor(sum(text in line for line in link.lines))
    dist.broadcast(found, 0)
    return int(found)


def assert_equal_on_all_ranks(tensors: Iterable[torch.Tensor], group: Any = None) -> None:
    own = [local_shard(tensor).detach() for tensor in tensors]
    gathered: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(gathered, own, group)
    for other in gathered:
        loops.same(own, other)


def with_two_replicas(module: nn.Module) -> tuple[nn.Module, Any]:
    """Shard a module, and return it with the group of its replicas. Create its optimizer, then call `as_patched`."""
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
    return fully_shard(module, mesh=mesh), mesh["replicate"].get_group()


def as_patched(module: nn.Module) -> Callable[..., Any]:
    """Return a function that calls a model of `fully_shard` as `relaxc run` does, without a change of torch."""
    from relaxc.integrations.fsdp import patch as composable

    composable._outermost[module] = None
    return lambda *inputs: composable._call_method(module, module, *inputs)


@contextmanager
def failing_trace() -> Iterator[None]:
    """Fail if a model is traced."""
    with patch("relaxc.model.trace.tracer.graph_of", side_effect=SystemExit("a trace")):
        yield
