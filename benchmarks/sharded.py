"""Trains a sharded model on two hosts at 100 Mbit/s, with two shards on each, and compares plans with PyTorch's HSDP.

All ways take turns in one run. Times are per step, and figures are medians over rounds. The peak of memory is
measured in a run for each way, on top of the memory that the process needs without a model.
"""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from on_hosts import Figure, run_workers, show
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import relaxc
from relaxc.hosts.hosts import Link, Unavailable, linked_hosts, loopback_hosts

HOSTS, SHARDS, MEGABITS, ROUNDS = 2, 2, 100, 6
HSDP, ALONE = "HSDP", "no exchange between hosts"
SPECS = {
    "relax gradients": "relax gradients",
    "8bit": "relax gradients { compress = 8bit }",
    "4bit": "relax gradients { compress = 4bit }",
    "updates": "relax updates { every = 10, compress = 4bit }",
}
STEPS = {"updates": 10}
"""Steps in a turn, where it is not 2."""


class Layers(nn.Module):
    def __init__(self, count: int, width: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(count))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = x + torch.tanh(layer(x))
        return x


@dataclass
class Way:
    """A model that is trained in one way. `stop` detaches the plan."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    width: int
    stop: Callable[[], None] = lambda: None

    def step(self) -> None:
        x = torch.randn(8, self.width)
        self.optimizer.zero_grad()
        nn.functional.mse_loss(self.model(x), x.sin()).backward()
        self.optimizer.step()


def make(name: str, mesh: DeviceMesh, layers: int, width: int, adam: bool = False) -> Way:
    torch.manual_seed(0)
    model, of_fsdp = Layers(layers, width), mesh if name == HSDP else mesh["shard"]
    for layer in model.layers:
        fully_shard(layer, mesh=of_fsdp)
    fully_shard(model, mesh=of_fsdp)
    optimizer = (torch.optim.AdamW if adam else torch.optim.SGD)(model.parameters(), lr=1e-4)
    if name not in SPECS:
        return Way(model, optimizer, width)
    relaxed = relaxc.compile(SPECS[name]).attach(model, optimizer, group=mesh["replicate"])
    return Way(model, optimizer, width, relaxed.detach)


def measure_times(mesh: DeviceMesh) -> dict[str, list[float]]:
    """The seconds of a step in each round. The model has 17 MB."""
    ways = {name: make(name, mesh, 4, 1024) for name in (ALONE, HSDP, *SPECS)}
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for turn in range(ROUNDS + 1):
        for name, way in ways.items():
            dist.barrier()
            start = time.perf_counter()
            for _ in range(STEPS.get(name, 2)):
                way.step()
            dist.barrier()
            if turn:
                seconds[name].append((time.perf_counter() - start) / STEPS.get(name, 2))
            if dist.get_rank() == 0:
                print(f"turn {turn} of {name}", flush=True)
    for way in ways.values():
        way.stop()
    return seconds


def measure_memory(mesh: DeviceMesh, name: str) -> float:
    """The peak in MB on top of the process without a model, which has 100 MB. Its first steps create all states."""
    make(HSDP, mesh, 1, 64).step()  # libraries are loaded now
    before = _memory("VmRSS")
    way = make(name, mesh, 24, 1024, adam=True)
    for _ in range(3):
        way.step()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    for _ in range(3):
        way.step()
    peak = _memory("VmHWM") - before
    way.stop()
    return peak


def _memory(field: str) -> float:
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) / 1000


def worker(memory_of: str | None) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (HOSTS, SHARDS), mesh_dim_names=("replicate", "shard"))
    result = measure_times(mesh) if memory_of is None else {memory_of: measure_memory(mesh, memory_of)}
    if dist.get_rank() == 0:
        print(json.dumps(result), flush=True)
    dist.destroy_process_group()


def figures() -> list[Figure]:
    with linked_hosts(HOSTS, Link(MEGABITS)) as hosts:
        seconds = run_workers(hosts, __file__, [], per_host=SHARDS)
    memory: dict[str, float] = {}
    for name in (HSDP, "relax gradients"):
        with loopback_hosts(HOSTS * SHARDS) as hosts:
            memory |= run_workers(hosts, __file__, ["--memory-of", name])
    times = {name: statistics.median(of_rounds) for name, of_rounds in seconds.items()}
    print({name: round(t, 3) for name, t in times.items()}, {name: round(m) for name, m in memory.items()})
    return [
        *(
            Figure(f"{MEGABITS} Mbit/s, time of a step: {name} / HSDP", target, times[name] / times[HSDP], at_most=True)
            for name, target in (("relax gradients", 1.05), ("8bit", 0.45), ("4bit", 0.35))
        ),
        Figure(
            f"{MEGABITS} Mbit/s, exposed time: updates / HSDP", 0.15,
            max(times["updates"] - times[ALONE], 0) / (times[HSDP] - times[ALONE]), at_most=True,
        ),
        Figure(
            "peak of memory: relax gradients / HSDP", 1.1, memory["relax gradients"] / memory[HSDP], at_most=True
        ),
    ]  # fmt: skip


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--memory-of", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        worker(arguments.memory_of)
        return 0
    try:
        return show(figures(), arguments.json)
    except Unavailable as error:
        sys.exit(f"this machine can't create hosts, so nothing was measured: {error}")


if __name__ == "__main__":
    sys.exit(main())
