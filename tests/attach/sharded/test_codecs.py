"""Plans with codecs on a sharded model. If each shard has whole codec blocks, it gets the bits of an unsharded model."""

from collections.abc import Callable
from dataclasses import dataclass

import loops
import pytest
import sharded
import torch
from cases import one_in
from folders import ROOT
from pool import Pool
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

pytestmark = pytest.mark.slow

LIBRARY = ROOT / "specs"
SHAPES = [(64, 64), (2, 2048)]
"""Half of the rows are whole codec blocks."""


class Weights(nn.Module):
    """Takes its gradients as input. They are multiples of 1/64, so that no sum rounds them."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = (nn.Parameter(torch.zeros(shape)) for shape in SHAPES)

    def forward(self, gradients: list[torch.Tensor]) -> torch.Tensor:
        return torch.stack([(p * g).sum() for p, g in zip(self.parameters(), gradients, strict=True)]).sum()


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.5)


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=0.5)


@dataclass(frozen=True)
class Run:
    """`overflow`: the gradient of replica 0 overflows in the third iteration, and a GradScaler skips that step.

    `evaluate`: the model is called without a backward within consensus(), in each iteration.
    """

    spec: str
    optimizer: Callable[[nn.Module], torch.optim.Optimizer] = sgd
    overflow: bool = False
    evaluate: bool = False


def train(mesh: DeviceMesh, run: Run, is_sharded: bool, steps: int = 5) -> list[torch.Tensor]:
    """All ranks of a replica have the same gradients."""
    model = Weights()
    if is_sharded:
        sharded.shard(model, mesh["shard"])
    optimizer, scaler = run.optimizer(model), torch.amp.GradScaler("cpu", init_scale=256.0, enabled=run.overflow)
    relaxed = loops.plan(run.spec).attach(
        model, optimizer, group=mesh["replicate"], scaler=scaler if run.overflow else None
    )
    replica = mesh.get_local_rank("replicate")
    draw = torch.Generator().manual_seed(replica)
    for step in range(steps):
        gradients = [torch.randint(-64, 64, shape, generator=draw) / 64 for shape in SHAPES]
        if run.overflow and step == 2 and replica == 0:
            gradients[0][-1] = torch.inf
        optimizer.zero_grad()
        scaler.scale(model(gradients)).backward()
        scaler.step(optimizer)
        scaler.update()
        if run.evaluate and is_sharded:
            with relaxed.consensus(), torch.no_grad():
                model(gradients)
    relaxed.detach()
    return [*sharded.full_weights(model), torch.tensor(scaler.get_scale())]


ADAM_MOMENTUM = """
algorithm follow_momentum() {
  step
  weight -= 0.01 * mean(optimizer.exp_avg)
}
relax with follow_momentum
"""
RUNS = [
    Run((LIBRARY / "qsgd.relax").read_text()),
    Run("relax gradients { compress = 8bit, feedback = both }", overflow=True),
    Run("relax weights { every = 2 }", overflow=True),
    Run((LIBRARY / "natural.relax").read_text()),
    Run("relax updates { every = 2, compress = 4bit }", evaluate=True),
    Run(ADAM_MOMENTUM, adam),
    Run("relax weights { compress = 8bit, topology = ring }", evaluate=True),
    Run("relax gradients { compress = 4bit, delay = 1 }"),
    Run("relax with late_updates { compress = 2bit }", evaluate=True),  # A block of `fitted` spans both shards.
    Run("relax updates { every = 2, delay = 1, compress = 4bit }", evaluate=True),
    Run("relax gradients { compress = 1bit, feedback = capped }", overflow=True),
]


def compare(_rank: int, _workers: int, numbers: list[int]) -> list[str]:
    """Return the runs in which some bit differs."""
    mesh, different = sharded.make_mesh(), []
    for run in (RUNS[n] for n in numbers):
        pairs = zip(train(mesh, run, True), train(mesh, run, False), strict=True)
        if not all(torch.equal(a, b) for a, b in pairs):
            different.append(str(run))
    return different


def test_same_bits_as_an_unsharded_model(pool: Pool) -> None:
    assert pool.run(compare, 4, one_in(2, range(len(RUNS)))) == [[]] * 4
