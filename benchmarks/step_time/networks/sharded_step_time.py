"""Measures a step of a sharded model of 17 MB on two hosts with two shards each, with plans and with PyTorch's HSDP."""

from collections.abc import Callable
from functools import partial

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import medians, seconds_of_all
from benchmarks.support.training import NO_EXCHANGE
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
HOSTS, SHARDS, NETWORK, ROUNDS = 2, 2, "100Mbps", 2
LAYERS, WIDTH = 4, 1024
HSDP = "HSDP"
STEPS = {
    HSDP: 1,
    "relax gradients": 1,
    "relax gradients { compress = 8bit }": 2,
    "four_bits": 2,
    "relax updates { every = 10, compress = 4bit }": 10,
    NO_EXCHANGE: 2,
}
"""The steps in a turn of each spec."""


class Layers(nn.Module):
    def __init__(self, count: int, width: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(count))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = x + torch.tanh(layer(x))
        return x


def sharded_step(spec: str, mesh: DeviceMesh) -> Callable[[], None]:
    """Return a function that trains a new sharded model for one step."""
    torch.manual_seed(0)
    model = Layers(LAYERS, WIDTH)
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh if spec == HSDP else mesh["shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    if spec not in (HSDP, NO_EXCHANGE):
        relaxc.compile(spec).attach(model, optimizer, group=mesh["replicate"])

    def step() -> None:
        x = torch.randn(8, WIDTH)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x.sin()).backward()
        optimizer.step()

    return step


def mean_seconds(step: Callable[[], None], count: int) -> float:
    return seconds_of_all(lambda: [step() for _ in range(count)]) / count


def step_seconds() -> Row:
    mesh = init_device_mesh("cpu", (HOSTS, SHARDS), mesh_dim_names=("replicate", "shard"))
    turns = {spec: partial(mean_seconds, sharded_step(spec, mesh), count) for spec, count in STEPS.items()}
    return {"seconds": medians(turns, ROUNDS)}


def measure() -> None:
    specs = [spec for spec in STEPS if spec not in (HSDP, NO_EXCHANGE)]
    RESULTS.measure(
        partial(on_workers, step_seconds, HOSTS * SHARDS, NETWORK, per_host=SHARDS), *specs, network=NETWORK
    )
