"""Measures on the mock GPU who waits for whom: the script's `synchronize()` for an exchange, and the CPU for its GPU.

The mock GPU's streams sleep for given durations. NCCL gets the rate and the latency of the emulated link between the
two hosts, which Gloo uses. The model is small, so that it needs little processor time, and the link is slow.
"""

import os
from collections.abc import Callable
from functools import partial

import gpu
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import relaxc
from benchmarks.support.results import Results, Row
from benchmarks.support.timing import medians, seconds_of
from benchmarks.support.workers import on_workers

RESULTS = Results.beside(__file__)
HOSTS, LAYERS, WIDTH = 2, 4, 128
SECONDS = 0.15
"""The computation of a step."""
LATENCY_US = 500
KERNELS = {"kernel_us": 20, "copy_mbit": 200, "skip_kernels": 1}
"""After the first step relaxc's kernels only take their time, since interpreting them would take much longer."""
ROUNDS, TIMED = 3, 2
WARM_UP = 11
"""DDP itself waits for the GPU in its first ten steps, to time them for its log."""

DDP = "DDP"
RUNS = [(DDP, "auto", 28), ("four_bits", "auto", 4), ("late_updates", "auto", 1), ("late_updates", "nccl", 1)]
"""A spec, a transport, and the Mbit/s at which the bytes of a step take about half as long as its computation."""


class Training:
    """A perceptron whose step takes SECONDS on the GPU. It has made its first steps."""

    def __init__(self, device: torch.device, wrap: Callable[[nn.Module], nn.Module]) -> None:
        torch.manual_seed(0)
        layers = [part for _ in range(LAYERS) for part in (nn.Linear(WIDTH, WIDTH), gpu.Computation(SECONDS / LAYERS))]
        self.model = wrap(nn.Sequential(*layers).to(device))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.0)
        self.inputs = torch.randn(4, WIDTH).to(device)
        self.step()
        with gpu.settings(**KERNELS):
            for _ in range(WARM_UP):
                self.step()
        torch.cuda.synchronize()

    def step(self) -> float:
        """Make a step, and return the seconds for which `backward()` has kept the CPU."""
        seconds = seconds_of(self.model(self.inputs).square().mean().backward)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return seconds

    def step_seconds(self, synchronizes: bool) -> float:
        """Return the mean seconds of a step. One step comes first, so that a delayed exchange is in flight."""

        def train(steps: int) -> None:
            for _ in range(steps):
                self.step()
                if synchronizes:
                    torch.cuda.synchronize()
            torch.cuda.current_stream().synchronize()

        dist.barrier()
        train(1)
        return seconds_of(partial(train, TIMED)) / TIMED

    def host_seconds(self, only_backward: bool) -> float:
        """Return the seconds for which a step, or its `backward()`, keeps the CPU if the GPU is idle before."""
        torch.cuda.synchronize()
        return self.step() if only_backward else seconds_of(self.step)


def use_gpu() -> torch.device:
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # the hosts share the mock GPUs
    return gpu.use_nccl("cpu:gloo,cuda:nccl", os.environ["MASTER_ADDR"])


def with_synchronize(spec: str, transport: str, mbit: int) -> Row:
    """Return the seconds of a step without and with `torch.cuda.synchronize()`, and the transport that was used."""
    wrap = TorchDDP if spec == DDP else partial(relaxc.DistributedDataParallel, spec=spec, transport=transport)
    training = Training(use_gpu(), wrap)
    turns = {"without": partial(training.step_seconds, False), "with": partial(training.step_seconds, True)}
    with gpu.settings(**KERNELS, nccl_mbit=mbit, nccl_latency_us=LATENCY_US):
        times = medians(turns, ROUNDS)
    if spec == DDP:
        return {**times, "used": "nccl"}
    used = training.model.relaxed.stats()["transport"]
    training.model.detach()
    return {**times, "used": used}


def before_a_switch() -> Row:
    """Return the seconds on the CPU under DDP and under relaxc. NCCL takes no time, so the run doesn't switch."""
    device = use_gpu()
    trainings = {DDP: Training(device, TorchDDP), "relaxc": Training(device, relaxc.DistributedDataParallel)}
    turns = {
        f"{name} {part}": partial(training.host_seconds, part == "backward")
        for name, training in trainings.items()
        for part in ("backward", "step")
    }
    with gpu.settings(**KERNELS):
        return medians(turns, 3 * ROUNDS)


def measure() -> None:
    if not gpu.IS_MOCK:
        return
    torch.optim.SGD([torch.zeros(1)])  # imports torch's compiler once, for all forked workers
    for spec, transport, mbit in RUNS:
        network = f"{mbit}Mbps, {LATENCY_US / 1000}ms"
        run = partial(on_workers, partial(with_synchronize, spec, transport, mbit), HOSTS, network)
        RESULTS.measure(run, times="step", seconds=SECONDS, spec=spec, transport=transport, mbit=mbit)
    RESULTS.measure(partial(on_workers, before_a_switch, HOSTS, "1Gbps"), times="host", seconds=SECONDS)
