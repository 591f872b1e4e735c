"""Times the steps of a library on one worker. The environment of Horovod has Python 3.9, torch 2.1 and no relaxc."""

import time
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.peers import libraries
from benchmarks.support.accelerator import Accelerated, Layers
from benchmarks.support.timing import rounded

TIMED_SECONDS = 15


class EmulatedLoop:
    """A training loop on the emulated accelerator. It has the attributes of `libraries.Loop`."""

    def __init__(self, layers: Layers, seconds: float, scale: int) -> None:
        torch.manual_seed(0)
        self.module = self.model = Accelerated(layers, seconds)
        self.parameters, self.scale = list(self.model.parameters()), scale
        fast = {"fused": True} if torch.__version__ >= "2.4" else {"foreach": True}
        self.optimizer = torch.optim.SGD(self.parameters, lr=1e-6, momentum=0.9, **fast)

    def timed_step(self) -> float:
        start = time.monotonic()
        self.module(torch.zeros(())).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return time.monotonic() - start


def time_library(
    library: str, options: dict[str, Any], layers: Layers, seconds: float, scale: int, duration: float = TIMED_SECONDS
) -> dict[str, Any]:
    """Time steps for `duration` seconds, after one step of warm-up. All workers call this function.

    Returns the seconds of all `timed` steps on the slowest worker, and their median as `step`.
    """
    loop, steps = EmulatedLoop(layers, seconds, scale), []
    with getattr(libraries, library)(loop, **options):
        dist.barrier()
        while sum(steps[1:]) < duration:
            step = torch.tensor(loop.timed_step())
            dist.all_reduce(step, dist.ReduceOp.MAX)
            steps.append(step.item())
    return {"step": rounded(median(steps[1:])), "timed": [rounded(step) for step in steps[1:]]}
