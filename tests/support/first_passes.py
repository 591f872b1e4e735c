"""Trains a model whose first forward pass changes the roles, and differs between the ranks."""

import os
from typing import Any
from unittest.mock import patch

import loops
import torch
from families import FAMILIES
from ordinary_models import HeadFirst, X
from torch import nn

import relaxc


def outputs_of(model: Any) -> list[str]:
    """Return the names of the output layers in a wrapper's plan."""
    return [p.name for p in model.relaxed._worker.parameters.parameters if "output" in p.roles]


def with_other_branches(rank: int, workers: int, family: str, device: torch.device | str = "cpu") -> None:
    """Train on two hosts. The odd ranks skip a layer. The weights must be those of a run that knows the trace."""
    plan, x = loops.plan(f"relax gradients for output {{ compress = 8bit }}\n{FAMILIES[family]}"), (X + rank).to(device)
    options: dict[str, Any] = {} if device == "cpu" or family == "asynchronous" else {"transport": "nccl"}
    weights = []
    for _ in range(2):
        torch.manual_seed(0)
        net = HeadFirst(lambda m, h: m.head(h if rank % 2 else m.middle(h)), middle=nn.Linear(8, 8)).to(device)
        with patch.dict(os.environ, RELAXC_HOST=f"host{2 * rank // workers}"):
            model = relaxc.DistributedDataParallel(net, spec=plan, find_unused_parameters=True, **options)
            optimizer = loops.sgd(model)
            for _ in range(4):
                optimizer.zero_grad()
                model(x).sin().mean().backward()
                optimizer.step()
        assert outputs_of(model) == ["head.weight"]
        options["sample"] = model.relaxed._worker.scheduled.manifest.trace
        model.detach()
        weights.append(loops.weights(model))
    if family != "asynchronous":
        loops.same(*weights)
