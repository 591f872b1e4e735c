"""Loops and checks for the tests of a run that chooses its plan on a `simulated_link`."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from efficiencies import invent
from simulated_link import COMPUTING, SHARES, Link, simulated_link
from torch import nn

from relaxc.choice import search
from relaxc.planner import ladder
from relaxc.planner.inquiry import Candidate, Predictions, Question
from relaxc.training.model.sharded_parameter import local_part

FAST_LINK, SLOW_LINK = 0.005, 1.0
"""The seconds for which a step of DDP waits."""
SLOW = pytest.mark.slow


def train(model: nn.Module, optimizer: Any, link: Link, steps: int, first: int = 0) -> list[str]:
    """Return the rung of each step."""
    return rungs_of(lambda step: loops.step(model, optimizer, dist.get_rank(), first + step), link, steps)


def rungs_of(make_step: Callable[[int], object], link: Link, steps: int) -> list[str]:
    """Call `make_step` with the number of each step, and return the rung of each step."""
    rungs = []
    for step in range(steps):
        make_step(step)
        rungs.append(link.rung)
    return rungs


def in_order(rungs: Iterable[str]) -> list[str]:
    return [rung for rung, _ in itertools.groupby(rungs)]


def rung_of(model: Any) -> str:
    """Return the name of the rung that a wrapper runs now."""
    return ladder.shipped().names[model._watched.rung]


def count(text: str, link: Link) -> int:
    """Return the number of lines with this text in the log of rank 0. Collective."""
    found = torch.tensor(sum(text in line for line in link.lines))
    dist.broadcast(found, 0)
    return int(found)


def assert_equal_on_all_ranks(tensors: Iterable[torch.Tensor], group: Any = None) -> None:
    own = [local_part(tensor).detach() for tensor in tensors]
    gathered: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(gathered, own, group)
    for other in gathered:
        loops.same(own, other)


def with_two_replicas(module: nn.Module) -> tuple[nn.Module, Any]:
    """Shard a module, and return it with the group of its replicas. Create its optimizer, then call `reach`."""
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
    return fully_shard(module, mesh=mesh), mesh["replicate"].get_group()


def reach(module: nn.Module) -> Callable[..., Any]:
    """Return a function that calls a model of `fully_shard` as `relaxc run` does, without a change of torch."""
    from relaxc.ddp import composable

    composable._outermost[module] = composable._prepare_sharded
    return lambda *inputs: composable._call_method(module, module, *inputs)


@contextmanager
def going_through(hosts: str, specs: Sequence[str]) -> Iterator[Link]:
    """Replace the ladder by `specs`, and the planner by one that names the next spec. Each spec is much faster."""
    rungs = ("allreduce", *specs)

    def ask(question: Question, *_: Any) -> Any:
        link.questions.append(question)
        rung = question.running + 1
        needs_nothing = {"has_programs": False, "has_own_weights": False, "needs_momentum": False, "lag": 0}
        candidate = Candidate(
            rung=rung, name=rungs[rung], description="", option="", step=COMPUTING, efficiency=1.0, **needs_nothing
        )
        answer = Predictions(candidates=(candidate,), running_efficiency=1.0, rate=1e6, alone=1e9)
        return SimpleNamespace(result=answer, error="")

    shares = {spec: 0.4**rung for rung, spec in enumerate(rungs)}
    with simulated_link(hosts, 100.0, "fastest") as link, pytest.MonkeyPatch.context() as monkeypatch:
        invent(monkeypatch, rungs=rungs, **dict.fromkeys(specs, (1.0, 1.0)))
        with patch.object(search, "ask", ask), patch.dict(SHARES, shares):
            yield link
