"""The model, the data and the plans of the chaos benchmark."""

from dataclasses import dataclass

import torch
from torch import nn

STEP = 0.25
"""Seconds for which an iteration sleeps, as if it waited for an accelerator."""
HEARTBEAT_TIMEOUT, TIMEOUT = 2.0, 8.0
"""The limits of the membership in seconds. They are short, so that a short run has room for each kind of fault."""
BATCH, INPUTS, OUTPUTS, WIDTH = 64, 32, 4, 64
"""BATCH is the number of samples of all workers together."""
NOISE = 0.1
"""The standard deviation of the noise in the labels."""


@dataclass(frozen=True)
class Case:
    """A spec, and the workers that train with it."""

    spec: str
    equal: tuple[str, ...]
    """The values that have the same bits on all members: `weights`, or names of the spec's states."""
    members: int = 4
    shards: int = 1
    """The number of FSDP2 ranks of each member."""


CASES = {
    "exact": Case("allreduce", ("weights",)),
    "compressed": Case("four_bits", ("weights",)),
    "delayed": Case("relax gradients { compress = 4bit, delay = 1 }", ("weights",)),
    "local": Case("relax with local_sgd { period = 4 }", ()),
    "diloco": Case("relax with diloco { period = 16, momentum = 0.5 }", ("anchor", "velocity")),
    "gossip": Case("choco", ()),
    "asynchronous": Case("swarm", ()),
    "sharded": Case("four_bits", ("weights",), members=2, shards=2),
}


def make_model(width: int = WIDTH) -> nn.Sequential:
    return nn.Sequential(
        nn.Linear(INPUTS, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, OUTPUTS)
    )


def _labels(x: torch.Tensor) -> torch.Tensor:
    rule = torch.randn(INPUTS, OUTPUTS, generator=torch.Generator().manual_seed(0)) / 4
    return (x @ rule).sin()


def batch(seed: int, iteration: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the inputs and labels of all workers for one iteration. No sample is drawn twice."""
    generator = torch.Generator().manual_seed(10**7 * (seed + 1) + iteration)
    x = torch.randn(BATCH, INPUTS, generator=generator)
    return x, _labels(x) + NOISE * torch.randn(BATCH, OUTPUTS, generator=generator)
